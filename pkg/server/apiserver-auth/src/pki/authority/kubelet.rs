//! The serving certificates of kubelets.

use rcgen::{ExtendedKeyUsagePurpose, IsCa, PublicKeyData, SanType, SerialNumber};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use sha2::{Digest as _, Sha256};

use super::{Authority, ClientName, VerifiedBy, client_params};

/// The name under which the server stores the client certificate of the agent on its host.
pub const LOCAL_AGENT: &str = "agent";

impl Authority {
    /// Issues a serving certificate in PEM, which is not valid for client authentication. `revocation` is the
    /// number of the node's latest revocation. The lifetime cannot be short, because kubelets before 1.36
    /// need a restart to replace the certificate.
    pub fn sign_kubelet(
        &self,
        key: &impl PublicKeyData,
        node: ClientName<'_>,
        names: Vec<SanType>,
        revocation: Option<i64>,
    ) -> anyhow::Result<String> {
        let period = self.period(VerifiedBy::Server, revocation);
        let mut params = client_params(node, revocation, period);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.subject_alt_names = names;
        params.serial_number = Some(SerialNumber::from_slice(&rand::random::<[u8; 16]>()));
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;

        self.sign(&params, key)
    }

    /// SHA-256 of the client certificate that is stored under this name.
    pub fn fingerprint(&self, file: &str) -> Option<[u8; 32]> {
        let pem = std::fs::read(self.dir.join(format!("{file}.crt"))).ok()?;
        Some(Sha256::digest(CertificateDer::from_pem_slice(&pem).ok()?).into())
    }
}

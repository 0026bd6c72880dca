//! Limits a Pod to the Secrets that its ServiceAccount lists, if an annotation of the account requests that.
//! As in Kubernetes, projected volumes and the credentials of volume drivers are not limited.

use std::collections::HashSet;

use anyhow::ensure;
use serde_json::Value;
use svcnet_api::Fields as _;

use crate::object::meta_text;

const ANNOTATION: &str = "kubernetes.io/enforce-mountable-secrets";
/// The texts that Go's `strconv.ParseBool` reads as true.
const TRUE: [&str; 6] = ["1", "t", "T", "true", "True", "TRUE"];

pub(super) struct MountableSecrets<'a> {
    account: &'a str,
    secrets: HashSet<&'a str>,
    pull_secrets: HashSet<&'a str>,
}

impl<'a> MountableSecrets<'a> {
    /// Returns `None` if the account does not limit its pods.
    pub(super) fn of(account: &'a Value) -> Option<Self> {
        let names = |list: &str| account.list(list).iter().map(|item| item.text("name")).collect();
        let is_enforced = TRUE.contains(&account["metadata"]["annotations"].text(ANNOTATION));
        is_enforced.then(|| Self {
            account: meta_text(account, "name"),
            secrets: names("secrets"),
            pull_secrets: names("imagePullSecrets"),
        })
    }

    pub(super) fn check_new(&self, spec: &Value) -> anyhow::Result<()> {
        for volume in spec.list("volumes").iter().filter(|volume| volume.has("secret")) {
            self.check_secret("volume with", volume["secret"].text("secretName"))?;
        }
        self.check_containers("init container", spec.list("initContainers"))?;
        self.check_containers("container", spec.list("containers"))?;

        for (index, secret) in spec.list("imagePullSecrets").iter().enumerate() {
            let name = secret.text("name");
            ensure!(
                self.pull_secrets.contains(name),
                "imagePullSecrets[{index}].name=\"{name}\" is not allowed because service account {} does \
                 not reference that imagePullSecret",
                self.account
            );
        }
        Ok(())
    }

    pub(super) fn check_ephemeral(&self, spec: &Value) -> anyhow::Result<()> {
        self.check_containers("ephemeral container", spec.list("ephemeralContainers"))
    }

    fn check_containers(&self, noun: &str, containers: &[Value]) -> anyhow::Result<()> {
        for container in containers {
            let name = container.text("name");
            for variable in container.list("env") {
                let reference = &variable["valueFrom"]["secretKeyRef"];
                if !reference.is_null() {
                    let subject = format!("{noun} {name} with envVar {} referencing", variable.text("name"));
                    self.check_secret(&subject, reference.text("name"))?;
                }
            }

            for source in container.list("envFrom") {
                if source.has("secretRef") {
                    let subject = format!("{noun} {name} with envFrom referencing");
                    self.check_secret(&subject, source["secretRef"].text("name"))?;
                }
            }
        }
        Ok(())
    }

    fn check_secret(&self, subject: &str, name: &str) -> anyhow::Result<()> {
        ensure!(
            self.secrets.contains(name),
            "{subject} secret.secretName=\"{name}\" is not allowed because service account {} does not \
             reference that secret",
            self.account
        );
        Ok(())
    }
}

//! Deprecated items of earlier releases.

#![allow(deprecated)]

use std::net::IpAddr;

impl crate::cni::Added {
    /// The pod's first address.
    #[deprecated = "use `addresses`"]
    pub fn address(&self) -> Option<IpAddr> {
        self.addresses().first().copied()
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_address_is_the_first_one() {
        let result = r#"{"ips": [{"address": "10.244.1.2/32"}, {"address": "fd00::2/128"}]}"#;
        let added: crate::cni::Added = serde_json::from_str(result).unwrap();
        assert_eq!(added.address(), Some([10, 244, 1, 2].into()));
    }
}

//! A minimal container runtime: calls a chain of CNI plugins as libcni does.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde::Deserialize;
use serde_json::{Value, json};
use svcnet_api::Fields as _;
use svcnet_netlink::netns::NetNs;

use crate::{Lab, binary};

/// Where Debian's `containernetworking-plugins` installs the reference plugins.
pub const REFERENCE: &str = "/usr/lib/cni";

/// A network: plugins called in sequence, in a node's namespace.
#[derive(Debug)]
pub struct Chain {
    pub node: NetNs,
    pub name: String,
    /// The CNI version to use.
    pub version: String,
    /// The plugins' configurations. The type `svcnet-cni` runs the binary under test, any other a reference
    /// plugin.
    pub plugins: Vec<Value>,
}

/// A container, as the runtime describes it to plugins.
#[derive(Debug, Clone, Default)]
pub struct Attached {
    /// `CNI_CONTAINERID`
    pub id: String,
    /// `CNI_NETNS`
    pub netns: String,
    /// `CNI_ARGS`
    pub args: String,
    /// `runtimeConfig`, by capability. Each plugin receives the capabilities that it declares.
    pub runtime: Value,
}

#[derive(Default, Deserialize)]
struct Conflist {
    plugins: Vec<Value>,
}

impl Attached {
    /// A container of a pod in the namespace `default`.
    pub fn pod(name: &str, netns: &Path) -> Self {
        Self {
            id: name.to_string(),
            netns: netns.display().to_string(),
            args: format!("IgnoreUnknown=1;K8S_POD_NAMESPACE=default;K8S_POD_NAME={name}"),
            runtime: Value::Null,
        }
    }
}

impl Chain {
    /// A chain of svcnet alone, on a node of a lab.
    ///
    /// # Panics
    /// If the lab has no such node.
    #[track_caller]
    pub fn of(lab: &Lab, node: &str, version: &str) -> Self {
        let socket = dir(lab, node, "runDir").join("cni.sock");
        let data_dir = dir(lab, node, "dataDir");
        let text = svcnet_cni::conflist::text(&socket, &data_dir);
        let conflist: Conflist = serde_json::from_str(&text).unwrap_or_default();

        Self {
            node: NetNs::open(&lab.namespace(node)).unwrap_or_else(|error| panic!("{node}: {error}")),
            name: "svcnet".to_string(),
            version: version.to_string(),
            plugins: conflist.plugins,
        }
    }

    /// ADD through each plugin in order, passing on the previous result.
    pub fn add(&self, container: &Attached) -> Result<Value, Value> {
        let mut result = Value::Null;
        for plugin in &self.plugins {
            result = self.call("ADD", container, plugin, &result)?;
        }
        Ok(result)
    }

    /// DEL through each plugin in reverse order.
    ///
    /// # Errors
    /// As [`Self::add`].
    pub fn del(&self, container: &Attached, result: &Value) -> Result<(), Value> {
        for plugin in self.plugins.iter().rev() {
            self.call("DEL", container, plugin, result)?;
        }
        Ok(())
    }

    /// CHECK through each plugin in order.
    ///
    /// # Errors
    /// As [`Self::add`].
    pub fn check(&self, container: &Attached, result: &Value) -> Result<(), Value> {
        for plugin in &self.plugins {
            self.call("CHECK", container, plugin, result)?;
        }
        Ok(())
    }

    /// Calls one plugin and returns its output.
    ///
    /// # Panics
    /// If the plugin cannot be executed.
    #[track_caller]
    pub fn call(
        &self,
        command: &str,
        container: &Attached,
        plugin: &Value,
        previous: &Value,
    ) -> Result<Value, Value> {
        let mut config = plugin.clone();
        config["cniVersion"] = json!(self.version);
        config["name"] = json!(self.name);

        if let Some(capabilities) = plugin["capabilities"].as_object() {
            let mut runtime_config = serde_json::Map::new();
            if let Some(offered) = container.runtime.as_object() {
                for (key, value) in offered {
                    if capabilities.get(key) == Some(&Value::Bool(true)) {
                        runtime_config.insert(key.clone(), value.clone());
                    }
                }
            }
            config["runtimeConfig"] = runtime_config.into();
            if let Some(fields) = config.as_object_mut() {
                fields.remove("capabilities");
            }
        }

        if !previous.is_null() {
            config["prevResult"] = previous.clone();
        }

        self.run(command, container, &config)
    }

    /// Calls a plugin with exactly this configuration.
    ///
    /// # Panics
    /// If the plugin cannot be executed.
    #[track_caller]
    pub fn run(&self, command: &str, container: &Attached, config: &Value) -> Result<Value, Value> {
        let program = match config["type"].as_str().unwrap_or_default() {
            "svcnet-cni" => binary(),
            other => PathBuf::from(REFERENCE).join(other),
        };

        let mut call = Command::new(&program);
        call.env("CNI_COMMAND", command)
            .env("CNI_CONTAINERID", &container.id)
            .env("CNI_NETNS", &container.netns)
            .env("CNI_IFNAME", "eth0")
            .env("CNI_ARGS", &container.args)
            .env("CNI_PATH", REFERENCE)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());

        // A child process inherits the network namespace of the thread that spawns it.
        let mut child = self
            .node
            .run(|| call.spawn())
            .unwrap_or_else(|error| panic!("cannot enter the node: {error}"))
            .unwrap_or_else(|error| panic!("{}: {error}", program.display()));
        if let Some(mut stdin) = child.stdin.take() {
            // The plugin may exit without reading its input; its output then says why.
            let _ = stdin.write_all(config.to_string().as_bytes());
        }

        let output = child
            .wait_with_output()
            .unwrap_or_else(|error| panic!("{}: {error}", program.display()));
        let response = serde_json::from_slice(&output.stdout).unwrap_or(Value::Null);
        if output.status.success() {
            Ok(response)
        } else {
            Err(response)
        }
    }
}

/// A node's directory, by its key in `svcnet lab list`.
#[track_caller]
pub fn dir(lab: &Lab, node: &str, key: &str) -> PathBuf {
    let state = lab.state();
    state
        .list("members")
        .iter()
        .find(|member| member["name"] == node)
        .and_then(|member| member[key].as_str())
        .map(PathBuf::from)
        .unwrap_or_else(|| panic!("{node} has no {key}"))
}

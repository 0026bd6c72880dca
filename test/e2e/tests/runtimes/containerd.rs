//! A private containerd in the node's network namespace.

use std::fs;
use std::process::{Child, Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use prost::Message;
use svcnet_cni::cri::{self, Runtime};
use svcnet_e2e::{CommandOutput, until, wait_until};

use crate::runtimes::image;
use crate::runtimes::messages::SandboxList;
use crate::runtimes::site::TestNode;

pub(crate) struct Containerd<'a> {
    site: &'a TestNode,
    child: Child,
    runtime: Runtime,
    tokio: tokio::runtime::Runtime,
}

impl<'a> Containerd<'a> {
    /// Starts containerd and imports the image.
    pub(crate) fn start(site: &'a TestNode) -> Self {
        let config = site.path("containerd.toml");
        let socket = site.runtime_socket();
        fs::write(&config, config_text(site)).unwrap();

        let log = fs::File::create(site.path("containerd.log")).unwrap();
        let mut command = Command::new("containerd");
        command.args(["-c".as_ref(), config.as_os_str()]);
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        let child = site.node.run(|| command.spawn()).unwrap().unwrap();

        let containerd = Self {
            site,
            child,
            runtime: Runtime::new(&socket),
            tokio: tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap(),
        };

        let image = image::build(&site.path(""));
        wait_until("containerd has imported the image", || {
            let import = containerd.ctr(&["images", "import", image.to_str().unwrap()]);
            import.ok
        });
        until("containerd is ready", || {
            containerd.try_call::<()>("RuntimeService/Version", &()).ok()
        });
        containerd
    }

    pub(crate) fn ctr_command(&self) -> Command {
        let mut command = Command::new("ctr");
        command.args(["-a", self.site.runtime_socket().to_str().unwrap(), "-n", "k8s.io"]);
        command
    }

    pub(crate) fn ctr(&self, args: &[&str]) -> CommandOutput {
        self.site.run(self.ctr_command().args(args))
    }

    /// A call of the CRI.
    pub(crate) fn try_call<T: Message + Default>(
        &self,
        method: &str,
        request: &impl Message,
    ) -> Result<T, cri::Error> {
        self.tokio.block_on(self.runtime.call(method, request))
    }

    pub(crate) fn call<T: Message + Default>(&self, method: &str, request: &impl Message) -> T {
        self.try_call(method, request)
            .unwrap_or_else(|error| panic!("{error}"))
    }

    pub(crate) fn remove_all(&self) {
        let list = self.try_call::<SandboxList>("RuntimeService/ListPodSandbox", &());
        for sandbox in list.unwrap_or_default().items {
            let _ = self.try_call::<()>("RuntimeService/StopPodSandbox", &sandbox);
            let _ = self.try_call::<()>("RuntimeService/RemovePodSandbox", &sandbox);
        }
    }
}

fn config_text(site: &TestNode) -> String {
    format!(
        r#"version = 2
root = "{root}"
state = "{state}"

[grpc]
address = "{socket}"

[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{image}"
restrict_oom_score_adj = true
netns_mounts_under_state_dir = true
disable_apparmor = true

[plugins."io.containerd.grpc.v1.cri".containerd]
snapshotter = "native"

[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"

[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc.options]
SystemdCgroup = false

[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "{bin_dir}"
conf_dir = "{conf_dir}"
"#,
        root = site.path("containerd-root").display(),
        state = site.path("containerd-state").display(),
        socket = site.runtime_socket().display(),
        image = image::NAME,
        bin_dir = site.bin_dir().display(),
        conf_dir = site.conf_dir().display(),
    )
}

impl Drop for Containerd<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = fs::read_to_string(self.site.path("containerd.log")).unwrap_or_default();
            let lines: Vec<&str> = log
                .lines()
                .filter(|l| l.contains("level=error") || l.contains("level=warn"))
                .collect();
            eprintln!(
                "--- containerd:\n{}",
                lines[lines.len().saturating_sub(15)..].join("\n")
            );
        }

        self.remove_all();
        let pid = Pid::from_raw(i32::try_from(self.child.id()).unwrap_or_default());
        let _ = kill(pid, Signal::SIGTERM);
        let _ = self.child.wait();

        // Namespaces of sandboxes that could not be removed.
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
        let scratch_dir = self.site.path("");
        for path in mounts.lines().filter_map(|line| line.split(' ').nth(1)) {
            if path.starts_with(&*scratch_dir.to_string_lossy()) {
                let _ = Command::new("umount").arg(path).status();
            }
        }
    }
}

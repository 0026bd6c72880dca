//! Starts a container: gathers its program, variables and mounts.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use svcnet_runtime::resolv_conf::ResolvConf;

use super::environment::{Resource, expand, variables};
use super::error::PodError;
use super::executor::{Executor, blocking};
use super::files::write_in_place;
use super::resolver;
use super::state::StartRejection;
use super::transition::StartError;
use super::view::{Container as ContainerView, PullPolicy, VolumeMount};
use crate::confined_path::ConfinedPath;
use crate::container::{Container, ContainerSpec, Limits, Mount, User};
use crate::images::engine::{Engine, PullError, RealImage};
use crate::images::reference::Reference;
use crate::images::{ContainerContext, ImageProgram, ImageRequest, Images, SVCNET};
use crate::sandbox::is_program_not_found;

const RESOLV_CONF: &str = "/etc/resolv.conf";
const HOSTS: &str = "/etc/hosts";
const HOSTNAME: &str = "/etc/hostname";
const TERMINATION_LOG: &str = "/dev/termination-log";
/// The user of stand-ins that must run as non-root, as in distroless images.
const USER_NON_ROOT: u32 = 65532;

/// A running container.
pub(crate) struct StartedProgram {
    pub(crate) container: Arc<dyn Container>,
    pub(crate) image_id: String,
    /// Describes what runs in place of the image.
    pub(crate) note: String,
    /// Whether it only pretends to do the work of the image.
    pub(crate) is_skipped: bool,
}

fn config_error(message: impl ToString) -> StartError {
    StartError::Rejected(StartRejection {
        reason: "CreateContainerConfigError".to_string(),
        message: message.to_string(),
    })
}

impl Executor {
    /// Starts a container. `attempt` is its restart count.
    pub(crate) async fn start(self, name: String, attempt: u32) -> Result<StartedProgram, StartError> {
        let Some((_, container)) = self.view.spec.container(&name) else {
            return Err(config_error(format!("the pod has no container {name}")));
        };

        let sources = self.sources.all().await;
        let context = self.context(&sources);
        let env = self
            .shared
            .with_services(|services| variables(&context, container, services))
            .map_err(config_error)?;

        let program = match self.real_image(container).await? {
            Some(image) => image.program(&self.request(container, &env)),
            None => self.stand_in(container, &env)?,
        };
        let image_id = program.image_id.clone();
        let mut note = program.note.clone();
        let is_skipped = program.is_skipped();

        if self.view.spec.share_process_namespace || self.view.spec.host_pid {
            note += ". A lab ignores shareProcessNamespace and hostPID: the container sees only its own \
                     processes";
        }

        // These must stay open until the container has mounted them.
        let (mounts, _sources) = self.mounts(container, &program, &env).map_err(config_error)?;
        let spec = ContainerSpec {
            attempt,
            mounts,
            log: self.files.log(&name, attempt),
            ..self.container_spec(container, program, &env)?
        };

        self.files
            .prepare_log(&name, attempt)
            .map_err(|error| StartError::Failed(format!("create the log {}: {error}", spec.log.display())))?;

        let started = match container.target_container_name.as_str() {
            "" => self.shared.runtime.start(&spec).await,
            target => self.shared.runtime.start_beside(&spec, target).await,
        };

        match started {
            Ok(container) => Ok(StartedProgram {
                container,
                image_id,
                note,
                is_skipped,
            }),
            Err(error) => {
                let mut message = format!("{error:#}");
                if is_program_not_found(&message)
                    && let Some(advice) = self.missing_program(container)
                {
                    message = advice;
                }
                Err(StartError::Failed(message))
            }
        }
    }

    /// Builds the spec, except for mounts, log and attempt.
    fn container_spec(
        &self,
        container: &ContainerView,
        program: ImageProgram,
        env: &[(String, String)],
    ) -> Result<ContainerSpec, StartError> {
        let hostname = self.hostname();
        let security = &self.view.spec.security_context;
        let mut groups = security.supplemental_groups.clone();
        if let Some(group) = security.fs_group {
            groups.push(group);
        }

        Ok(ContainerSpec {
            pod_uid: self.view.uid.clone(),
            name: container.name.clone(),
            netns: if self.view.spec.host_network {
                None
            } else {
                Some(self.shared.netns(&self.view))
            },
            env: environment(&program, &hostname, container, env),
            hostname,
            user: self.user(container, &program)?,
            groups,
            command: program.command,
            working_dir: match container.working_dir.as_str() {
                "" => program.working_dir,
                directory => PathBuf::from(directory),
            },
            root: program.root,
            files: program.files,
            read_only_root: container.security_context.read_only_root_filesystem,
            terminal: container.tty,
            stdin: container.stdin,
            stdin_once: container.stdin_once,
            limits: Limits {
                memory: limit(container, Resource::Memory),
                cpu: limit(container, Resource::Cpu),
                processes: None,
            },
            ..ContainerSpec::default()
        })
    }

    /// The lab's engine and the image reference, unless a stand-in or a user's program runs.
    fn engine_for(&self, container: &ContainerView) -> anyhow::Result<Option<(Engine, Reference)>> {
        let Some(engine) = Engine::open(&self.shared.config.lab.engine)? else {
            return Ok(None);
        };
        let Ok(name) = container.image.parse() else {
            return Ok(None);
        };
        if self.images()?.own.find(&name).is_some() {
            return Ok(None);
        }

        Ok(Some((engine, name)))
    }

    async fn real_image(&self, container: &ContainerView) -> Result<Option<RealImage>, StartError> {
        let found = self.engine_for(container);
        let Some((engine, name)) = found.map_err(|error| config_error(format!("{error:#}")))? else {
            return Ok(None);
        };

        let may_pull = container.image_pull_policy != PullPolicy::Never;
        let image = blocking(move || engine.image(&name, may_pull)).await;
        image.map(Some).map_err(|error| {
            let (reason, what) = match error {
                PullError::NeverPull => ("ErrImageNeverPull", "Cannot use"),
                PullError::BackOff(_) => ("ImagePullBackOff", "Back-off pulling"),
                PullError::Failed(_) => ("ErrImagePull", "Failed to pull"),
            };
            StartError::Rejected(StartRejection {
                reason: reason.to_string(),
                message: format!("{what} image {:?}: {error}", container.image),
            })
        })
    }

    fn request(&self, container: &ContainerView, env: &[(String, String)]) -> ImageRequest {
        let ports = container
            .ports
            .iter()
            .filter(|port| port.is_tcp())
            .map(|port| port.container_port)
            .collect();

        ImageRequest {
            image: container.image.clone(),
            command: container
                .command
                .iter()
                .map(|word| expand_with(word, env))
                .collect(),
            args: container.args.iter().map(|word| expand_with(word, env)).collect(),
            ports,
            hostname: self.hostname(),
            has_neighbours: self.view.spec.all().count() > 1,
        }
    }

    fn stand_in(
        &self,
        container: &ContainerView,
        env: &[(String, String)],
    ) -> Result<ImageProgram, StartError> {
        let images = self
            .images()
            .map_err(|error| config_error(format!("{error:#}")))?;
        let context = ContainerContext {
            probe_ports: probe_ports(container),
            sibling_ports: self.sibling_ports(container, &images),
            is_task: self.view.is_task(&container.name),
        };

        images
            .program_in(&self.request(container, env), &context)
            .map_err(|error| {
                StartError::Rejected(StartRejection {
                    reason: "InvalidImageName".to_string(),
                    message: format!("Failed to apply default image tag {:?}: {error}", container.image),
                })
            })
    }

    /// The ports that the pod's other containers declare, or that their stand-ins always use.
    fn sibling_ports(&self, container: &ContainerView, images: &Images) -> Vec<u16> {
        let mut ports = Vec::new();
        for (_, other) in self.view.spec.all() {
            if other.name == container.name {
                continue;
            }

            let request = ImageRequest {
                args: Vec::new(),
                ..self.request(other, &[])
            };
            if let Ok(program) = images.program(&request) {
                ports.extend(program.ports);
            }
            ports.extend(request.ports);
        }

        ports
    }

    /// Explains how to add the program of a container, if the machine does not have it.
    pub(crate) fn missing_program(&self, container: &ContainerView) -> Option<String> {
        if self.engine_for(container).ok()?.is_some() {
            return None;
        }

        let program = self.stand_in(container, &[]).ok()?;
        let name = program.command.first()?;
        let path = variable(&program.env, "PATH").unwrap_or_default();
        let is_on_host = if name.contains('/') {
            Path::new(name).exists()
        } else {
            path.split(':').any(|dir| Path::new(dir).join(name).exists())
        };
        let is_in_image = name == SVCNET || program.files.iter().any(|file| file.path.ends_with(name));
        if is_on_host || is_in_image {
            return None;
        }

        Some(self.images().ok()?.not_found(&container.image, name))
    }

    fn images(&self) -> anyhow::Result<Images> {
        let lab = &self.shared.config.lab;
        Images::read(&lab.images, &lab.option)
    }

    fn hostname(&self) -> String {
        if self.view.spec.host_network {
            return self.shared.node.clone();
        }

        if self.view.spec.set_hostname_as_fqdn
            && let Some(name) = resolver::fqdn(&self.view, &self.shared.config.cluster_dns)
        {
            return name;
        }

        self.view.hostname().to_string()
    }

    fn user(&self, container: &ContainerView, program: &ImageProgram) -> Result<User, StartError> {
        let image = program.user;
        let pod = &self.view.spec.security_context;
        let security = &container.security_context;
        let requested_uid = security.run_as_user.or(pod.run_as_user);
        let is_non_root = security.run_as_non_root.or(pod.run_as_non_root) == Some(true);

        let uid = match requested_uid {
            Some(0) if is_non_root => {
                return Err(config_error("container's runAsUser breaks non-root policy"));
            }
            Some(uid) => uid,
            None if is_non_root && image.uid == 0 && program.root.is_some() => {
                return Err(config_error(
                    "container has runAsNonRoot and image will run as root",
                ));
            }
            None if is_non_root && image.uid == 0 => USER_NON_ROOT,
            None => image.uid,
        };

        let gid = security.run_as_group.or(pod.run_as_group);
        Ok(User {
            uid,
            gid: gid.unwrap_or(if requested_uid.is_some() { 0 } else { image.gid }),
        })
    }

    /// The mounts, and the open files that some of them refer to.
    fn mounts(
        &self,
        container: &ContainerView,
        program: &ImageProgram,
        env: &[(String, String)],
    ) -> Result<(Vec<Mount>, Vec<ConfinedPath>), PodError> {
        let mut mounts = program.mounts.clone();
        mounts.extend(self.shared_files(container).map_err(PodError::new)?);

        let mut sources = Vec::new();
        let mut volumes: Vec<&VolumeMount> = container.volume_mounts.iter().collect();
        // Mount parents first, because volumes may be nested.
        volumes.sort_by_key(|mount| Path::new(&mount.mount_path).components().count());
        for mount in volumes {
            let source = self.open_volume(mount, env)?;
            let to = PathBuf::from(&mount.mount_path);
            mounts.retain(|existing| existing.to != to);
            mounts.push(Mount {
                from: source.path(),
                to,
                read_only: mount.read_only || self.is_kubelet_managed(&mount.name),
            });
            sources.push(source);
        }

        Ok((mounts, sources))
    }

    /// Kubelets mount ConfigMaps, Secrets and projections read-only. The agent updates their files as root,
    /// so a container must not be able to replace them with links.
    fn is_kubelet_managed(&self, name: &str) -> bool {
        self.view.spec.volumes.iter().any(|volume| {
            let is_directory = volume.empty_dir.is_some() || volume.host_path.is_some() || volume.has_claim();
            volume.name == name && !is_directory
        })
    }

    fn open_volume(&self, mount: &VolumeMount, env: &[(String, String)]) -> Result<ConfinedPath, PodError> {
        let volume = self
            .view
            .spec
            .volumes
            .iter()
            .find(|volume| volume.name == mount.name)
            .ok_or_else(|| PodError::new(format!("the pod has no volume {:?}", mount.name)))?;
        let sub_path = match mount.sub_path_expr.as_str() {
            "" => mount.sub_path.clone(),
            expression => expand_with(expression, env),
        };

        let (root, path) = if let Some(host) = &volume.host_path {
            (self.shared.node_dir.clone(), PathBuf::from(&host.path))
        } else if volume.has_claim() {
            let path = fs::read_to_string(self.files.claim(&volume.name)).map_err(PodError::new)?;
            (self.shared.node_dir.clone(), PathBuf::from(path))
        } else {
            (self.files.volume(&volume.name), PathBuf::new())
        };

        let mode = if sub_path.is_empty() { None } else { Some(0o777) };
        ConfinedPath::open(&root, &path.join(&sub_path), mode).map_err(|error| {
            PodError::new(format!(
                "failed to prepare subPath for volumeMount {:?}: {error}",
                mount.name
            ))
        })
    }

    /// The files that each container of the pod sees, and the one for its termination message.
    fn shared_files(&self, container: &ContainerView) -> io::Result<Vec<Mount>> {
        let dns = &self.shared.config.cluster_dns;
        let host = ResolvConf::read(Path::new(RESOLV_CONF)).unwrap_or_default();
        let host_names = fs::read_to_string(HOSTS).unwrap_or_default();
        let texts = [
            (RESOLV_CONF, resolver::resolv_conf(&self.view, dns, &host)),
            (
                HOSTS,
                resolver::hosts(&self.view, &self.addresses, dns, &host_names),
            ),
            (HOSTNAME, format!("{}\n", self.hostname())),
        ];

        let mut mounts = Vec::new();
        for (to, text) in texts {
            let from = self.files.etc(to.trim_start_matches("/etc/"));
            write_in_place(&from, &text)?;
            mounts.push(Mount {
                from,
                to: to.into(),
                read_only: false,
            });
        }

        let message = self.files.message(&container.name);
        write_in_place(&message, "")?;
        // Any user may write it.
        fs::set_permissions(&message, Permissions::from_mode(0o666))?;
        let path = match container.termination_message_path.as_str() {
            "" => TERMINATION_LOG,
            path => path,
        };

        mounts.push(Mount {
            from: message,
            to: path.into(),
            read_only: false,
        });
        Ok(mounts)
    }
}

/// A container's limit in millicores or bytes. Zero means unlimited.
fn limit(container: &ContainerView, resource: Resource<'_>) -> Option<u64> {
    let quantity = container.resources.limits.get(resource.name())?;
    match resource.amount(*quantity) {
        0 => None,
        limit => Some(limit),
    }
}

fn variable<'a>(variables: &'a [(String, String)], name: &str) -> Option<&'a str> {
    variables
        .iter()
        .find(|(key, _)| key == name)
        .map(|(_, value)| value.as_str())
}

/// Replaces each `$(NAME)` by the value of that variable.
fn expand_with(text: &str, variables: &[(String, String)]) -> String {
    expand(text, |name| variable(variables, name).map(str::to_string))
}

/// The ports of the pod that the container's probes and hooks connect to.
fn probe_ports(container: &ContainerView) -> Vec<u16> {
    let probes = [
        &container.startup_probe,
        &container.liveness_probe,
        &container.readiness_probe,
    ];
    let hooks = [&container.lifecycle.post_start, &container.lifecycle.pre_stop];
    let handlers = probes.into_iter().flatten().map(|probe| &probe.handler);

    let mut ports = Vec::new();
    for handler in handlers.chain(hooks.into_iter().flatten()) {
        if let Some(grpc) = &handler.grpc {
            ports.push(grpc.port);
        }
        if let Some(get) = &handler.http_get
            && let Some(port) = container.port(&get.port)
        {
            ports.push(port);
        }
        if let Some(socket) = &handler.tcp_socket
            && let Some(port) = container.port(&socket.port)
        {
            ports.push(port);
        }
    }

    ports
}

/// The variables of the image, and then those of the container.
fn environment(
    program: &ImageProgram,
    hostname: &str,
    container: &ContainerView,
    env: &[(String, String)],
) -> Vec<(String, String)> {
    let mut variables = program.env.clone();
    variables.push(("HOSTNAME".to_string(), hostname.to_string()));
    if container.tty {
        variables.push(("TERM".to_string(), "xterm".to_string()));
    }

    variables.retain(|(name, _)| !env.iter().any(|(key, _)| key == name));
    variables.extend(env.iter().cloned());
    variables
}

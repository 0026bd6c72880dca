//! Recognizes the objects of the components that svcnet replaces.

use serde_json::Value;
use svcnet_api::Fields as _;
use svcnet_api::ingress_class::CONTROLLER_NGINX;
use svcnet_api::wellknown::NAMESPACE_METALLB;

use crate::object::meta_text;
use crate::registry::Registry;

/// The namespace and the Helm release of the installation that the built-in ingress replaces.
const INGRESS_NGINX: &str = "ingress-nginx";
/// The name suffixes of MetalLB's Services. Its manifests and charts prefix them with the component and
/// release.
const METALLB_SERVICES: [&str; 3] = ["webhook-service", "metrics-service", "monitor-service"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Component {
    Ingress,
    LoadBalancer,
    LocalStorage,
}

impl Component {
    pub(super) const ALL: [Self; 3] = [Self::Ingress, Self::LoadBalancer, Self::LocalStorage];

    /// The name in `--disable`.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Ingress => "ingress",
            Self::LoadBalancer => "loadbalancer",
            Self::LocalStorage => "local-storage",
        }
    }

    pub(super) fn upstream(self) -> &'static str {
        match self {
            Self::Ingress => "ingress-nginx",
            Self::LoadBalancer => "MetalLB",
            Self::LocalStorage => "local-path-provisioner",
        }
    }

    pub(super) fn built_in(self) -> &'static str {
        match self {
            Self::Ingress => "svcnet's built-in ingress",
            Self::LoadBalancer => "svcnet's built-in load balancer",
            Self::LocalStorage => "svcnet's built-in volume provisioner",
        }
    }

    /// A sentence that says how to choose the upstream implementation.
    pub(super) fn alternative(self) -> String {
        let processes = match self {
            Self::Ingress | Self::LoadBalancer => "all servers and agents",
            Self::LocalStorage => "all servers",
        };
        format!(
            "To use {} instead, restart {processes} with --disable {}, and apply its manifest again",
            self.upstream(),
            self.name()
        )
    }

    /// Whether svcnet's implementation is the active one.
    pub(super) fn is_built_in(self, registry: &Registry) -> bool {
        !registry
            .disabled
            .get()
            .is_some_and(|disabled| disabled.iter().any(|name| name == self.name()))
    }

    /// Whether a workload runs upstream's implementation, even as an installation that does not compete.
    pub(super) fn is_run_by(self, workload: &Value) -> bool {
        let containers = workload["spec"]["template"]["spec"].list("containers");
        Self::of_workload(workload) == Some(self)
            || (self == Self::Ingress && containers.iter().any(is_ingress_controller))
    }

    /// The component that a workload would compete with.
    pub(super) fn of_workload(workload: &Value) -> Option<Self> {
        let containers = workload["spec"]["template"]["spec"].list("containers");
        containers
            .iter()
            .find_map(|container| Self::of_container(workload, container))
    }

    fn of_container(workload: &Value, container: &Value) -> Option<Self> {
        if is_ingress_controller(container) && (is_default_ingress(workload) || has_served_class(container)) {
            return Some(Self::Ingress);
        }

        // Other charts use this image for their own webhooks.
        if has_image(container, "ingress-nginx/kube-webhook-certgen") && is_default_ingress(workload) {
            return Some(Self::Ingress);
        }

        if has_image(container, "metallb/controller") || has_image(container, "metallb/speaker") {
            return Some(Self::LoadBalancer);
        }

        // In other namespaces, it is installed without MetalLB.
        if has_image(container, "metallb/frr-k8s") && meta_text(workload, "namespace") == NAMESPACE_METALLB {
            return Some(Self::LoadBalancer);
        }

        if has_image(container, "rancher/local-path-provisioner") {
            return Some(Self::LocalStorage);
        }
        None
    }

    /// The component of a Service for webhooks or metrics.
    pub(super) fn of_service(service: &Value) -> Option<Self> {
        match (meta_text(service, "namespace"), meta_text(service, "name")) {
            (INGRESS_NGINX, "ingress-nginx-controller-admission" | "ingress-nginx-controller-metrics") => {
                Some(Self::Ingress)
            }
            (_, "metallb-webhook-service") => Some(Self::LoadBalancer),
            (NAMESPACE_METALLB, name) if METALLB_SERVICES.iter().any(|suffix| name.ends_with(suffix)) => {
                Some(Self::LoadBalancer)
            }
            _ => None,
        }
    }

    pub(super) fn of_webhook(name: &str) -> Option<Self> {
        if name == "validate.nginx.ingress.kubernetes.io" {
            Some(Self::Ingress)
        } else if name.ends_with("validationwebhook.metallb.io") {
            Some(Self::LoadBalancer)
        } else {
            None
        }
    }
}

fn is_ingress_controller(container: &Value) -> bool {
    has_image(container, "ingress-nginx/controller")
        || has_image(container, "ingress-nginx/controller-chroot")
}

/// Whether the container runs this image. The registry is ignored, because it may be a mirror.
fn has_image(container: &Value, name: &str) -> bool {
    repository(container.text("image"))
        .strip_suffix(name)
        .is_some_and(|registry| registry.is_empty() || registry.ends_with('/'))
}

/// An image without its tag and digest.
fn repository(image: &str) -> &str {
    let named = image.split_once('@').map_or(image, |(named, _)| named);
    match named.rsplit_once(':') {
        Some((repository, tag)) if !tag.contains('/') => repository,
        _ => named,
    }
}

/// Whether an object belongs to the installation whose Service selects the built-in ingress.
pub(super) fn is_default_ingress(object: &Value) -> bool {
    let labels = &object["metadata"]["labels"];
    meta_text(object, "namespace") == INGRESS_NGINX
        && labels["app.kubernetes.io/name"] == INGRESS_NGINX
        && labels["app.kubernetes.io/instance"] == INGRESS_NGINX
}

/// Whether the controller serves the built-in ingress's class. With a class of its own, it does not compete.
fn has_served_class(container: &Value) -> bool {
    let mut arguments = container.list("args").iter().filter_map(Value::as_str);
    let class = match arguments.find_map(|argument| argument.strip_prefix("--controller-class")) {
        Some("") => arguments.next(),
        Some(rest) => rest.strip_prefix('='),
        None => None,
    };
    class.is_none_or(|class| class == CONTROLLER_NGINX)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_services_of_all_variants_of_metallb_are_recognized() {
        for (namespace, name, is_replaced) in [
            (NAMESPACE_METALLB, "webhook-service", true),
            (NAMESPACE_METALLB, "frr-k8s-metrics-service", true),
            (NAMESPACE_METALLB, "metallb-speaker-monitor-service", true),
            (NAMESPACE_METALLB, "web", false),
            ("default", "frr-k8s-metrics-service", false),
        ] {
            let service = json!({"metadata": {"namespace": namespace, "name": name}});
            assert_eq!(
                Component::of_service(&service).is_some(),
                is_replaced,
                "{namespace}/{name}"
            );
        }
    }

    #[test]
    fn workloads_are_recognized_by_image_and_class() {
        let nginx = "registry.k8s.io/ingress-nginx/controller:v1.15.1@sha256:59";
        let ingress = Some(Component::Ingress);
        let balancer = Some(Component::LoadBalancer);

        for (image, args, expected) in [
            (nginx, json!([]), ingress),
            (nginx, json!(["--controller-class=k8s.io/ingress-nginx"]), ingress),
            (nginx, json!(["--controller-class=example.org/second"]), None),
            (
                nginx,
                json!(["--controller-class=k8s.io/internal-ingress-nginx"]),
                None,
            ),
            (nginx, json!(["--controller-class", "example.org/second"]), None),
            (
                "registry.k8s.io/ingress-nginx/kube-webhook-certgen:v1",
                json!([]),
                None,
            ),
            ("mirror.test:5000/metallb/speaker", json!([]), balancer),
            ("quay.io/not-metallb/speaker:v1", json!([]), None),
            ("quay.io/metallb/frr-k8s:v1", json!([]), None),
            (
                "rancher/local-path-provisioner:v1",
                json!([]),
                Some(Component::LocalStorage),
            ),
            ("nginx", json!([]), None),
        ] {
            let workload =
                json!({"spec": {"template": {"spec": {"containers": [{"image": image, "args": args}]}}}});
            assert_eq!(Component::of_workload(&workload), expected, "{image} {args}");
            assert_eq!(Component::Ingress.is_run_by(&workload), image == nginx, "{image}");
        }
    }
}

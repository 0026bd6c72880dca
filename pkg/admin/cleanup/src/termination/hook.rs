//! Runs a container's preStop hook, as pkg/kubelet/lifecycle does.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use http::header::{ACCEPT, AUTHORIZATION, HOST, LOCATION, USER_AGENT};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Uri};
use http_body_util::{BodyExt as _, Limited};
use k8s_openapi::api::core::v1::{ContainerPort, HTTPGetAction, LifecycleHandler};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use svcnet_cni::cri::Runtime;
use svcnet_http_client::{Body, Stream, connect, http1, start_tls};

use super::cri::{self, Container};

const REDIRECTS_MAX: usize = 10;
const BODY_BYTES_MAX: usize = 10 << 10;

pub(super) async fn run(runtime: &Runtime, container: &Container) -> anyhow::Result<()> {
    let Some(text) = container.hook_json() else {
        return Ok(());
    };
    let hook: LifecycleHandler = serde_json::from_str(text)?;

    if let Some(exec) = hook.exec {
        let status = cri::exec(runtime, container, exec.command.unwrap_or_default()).await?;
        ensure!(status == 0, "its command exited with status {status}");
    } else if let Some(action) = hook.http_get {
        let host = match action.host.clone() {
            Some(host) => host,
            None => cri::pod_ip(runtime, container)
                .await?
                .context("the pod has no address of its own")?,
        };
        let ports: Vec<ContainerPort> = serde_json::from_str(container.ports_json())?;
        get(url(&action, &host, &ports)?, &headers(&action)?).await?;
    } else if let Some(sleep) = hook.sleep {
        tokio::time::sleep(Duration::from_secs(sleep.seconds.try_into()?)).await;
    } else {
        bail!("as in Kubernetes, only exec, httpGet and sleep are supported");
    }
    Ok(())
}

fn url(action: &HTTPGetAction, host: &str, ports: &[ContainerPort]) -> anyhow::Result<Uri> {
    let port = match &action.port {
        IntOrString::Int(port) => *port,
        IntOrString::String(name) => match ports.iter().find(|port| port.name.as_ref() == Some(name)) {
            Some(port) => port.container_port,
            None => bail!("the container has no port named {name}"),
        },
    };
    let authority = if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    };

    let scheme = action.scheme.as_deref().unwrap_or("http").to_lowercase();
    let path = action.path.as_deref().unwrap_or_default();
    let path = path.strip_prefix('/').unwrap_or(path).replace(' ', "%20");
    Ok(format!("{scheme}://{authority}/{path}").parse()?)
}

fn headers(action: &HTTPGetAction) -> anyhow::Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    for header in action.http_headers.iter().flatten() {
        let value = header.value.as_bytes().try_into()?;
        headers.try_append(header.name.parse::<HeaderName>()?, value)?;
    }
    for (name, value) in [(USER_AGENT, "kube-lifecycle/svcnet"), (ACCEPT, "*/*")] {
        if !headers.contains_key(&name) {
            headers.try_insert(name, HeaderValue::from_static(value))?;
        }
    }
    Ok(headers)
}

/// Any status counts as success.
async fn get(mut url: Uri, headers: &HeaderMap) -> anyhow::Result<()> {
    for _ in 0..REDIRECTS_MAX {
        let location = get_once(&url, headers.clone()).await?;
        match location.and_then(|location| redirect(&url, location.to_str().ok()?)) {
            Some(next) => url = next,
            None => return Ok(()),
        }
    }
    bail!("stopped after {REDIRECTS_MAX} redirects")
}

/// Returns the location of a redirect.
async fn get_once(url: &Uri, mut headers: HeaderMap) -> anyhow::Result<Option<HeaderValue>> {
    let authority = url.authority().context("the URL has no host")?;
    let host = authority.host().trim_matches(['[', ']']);
    let is_https = url.scheme_str() == Some("https");
    let port = url.port_u16().unwrap_or(if is_https { 443 } else { 80 });

    let mut stream: Box<dyn Stream> = Box::new(connect(host, port).await?);
    if is_https {
        let config = Arc::new(svcnet_tls::unverified_config());
        stream = match start_tls(stream, config, host.to_string().try_into()?).await {
            // Kubelets once ignored the scheme, so they still fall back to HTTP.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                headers.remove(AUTHORIZATION);
                Box::new(connect(host, port).await?)
            }
            result => result?,
        };
    }

    if !headers.contains_key(HOST) {
        headers.try_insert(HOST, authority.as_str().parse()?)?;
    }
    let mut request =
        Request::get(url.path_and_query().map_or("/", |path| path.as_str())).body(Body::empty())?;
    *request.headers_mut() = headers;

    let (mut head, body) = http1::send(stream, request).await?.into_parts();
    // The handler may still be draining after it has sent its headers.
    _ = Limited::new(body, BODY_BYTES_MAX).collect().await;
    Ok(head
        .headers
        .remove(LOCATION)
        .filter(|_| head.status.is_redirection()))
}

/// A pod must not direct the node's request to another host.
fn redirect(from: &Uri, location: &str) -> Option<Uri> {
    let scheme = from.scheme_str()?;
    let authority = from.authority()?;
    let absolute = if location.starts_with("//") {
        format!("{scheme}:{location}")
    } else if location.starts_with('/') {
        format!("{scheme}://{authority}{location}")
    } else if location.contains("://") {
        location.to_string()
    } else {
        let (directory, _) = from.path().rsplit_once('/')?;
        format!("{scheme}://{authority}{directory}/{location}")
    };
    absolute.parse().ok().filter(|to: &Uri| to.host() == from.host())
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_header_may_contain_any_letters() {
        let action = json!({"port": 80, "httpHeaders": [{"name": "X-Reason", "value": "arrêt"}]});
        let headers = headers(&from_value(action).unwrap()).unwrap();
        assert_eq!(headers["x-reason"].as_bytes(), "arrêt".as_bytes());
    }

    #[test]
    fn a_url_has_the_named_port_of_the_container() {
        let action = from_value(json!({"port": "admin", "scheme": "HTTPS", "path": "quit now?a=b"})).unwrap();
        let ports = [from_value(json!({"name": "admin", "containerPort": 8443})).unwrap()];

        assert_eq!(
            url(&action, "fd00::2", &ports).unwrap(),
            "https://[fd00::2]:8443/quit%20now?a=b"
        );
        assert!(url(&action, "fd00::2", &[]).is_err());
    }

    #[test]
    fn redirects_stay_on_the_pod() {
        let from = Uri::from_static("http://10.42.0.2:80/a/b");
        for (location, expected) in [
            ("/c", Some("http://10.42.0.2:80/c")),
            ("c", Some("http://10.42.0.2:80/a/c")),
            ("https://10.42.0.2/c", Some("https://10.42.0.2/c")),
            ("http://other.test/", None),
            ("//other.test/", None),
        ] {
            assert_eq!(
                redirect(&from, location),
                expected.map(Uri::from_static),
                "{location}"
            );
        }
    }
}

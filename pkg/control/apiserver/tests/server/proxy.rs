//! `services/NAME/proxy` and `pods/NAME/proxy`: authorization and target resolution. The lab's tests
//! reach pods through them.

use http::Method;
use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpListener;

use crate::harness::{TestServer, read_until};

const WEB: &str = "/api/v1/namespaces/default/services/web:80/proxy/";
const POD: &str = "/api/v1/namespaces/default/pods/web:80/proxy/";

async fn assert_get_fails(server: &TestServer, path: &str, code: u16, message: &str) {
    let status = server.get(path).await.assert_code(code);
    assert_eq!(status["message"], message);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_proxy_leads_to_pods_alone() {
    let server = TestServer::start().await;

    assert_get_fails(&server, WEB, 404, "services \"web\" not found").await;

    let core = "/api/v1/namespaces/default";
    let service = json!({"metadata": {"name": "web"}, "spec": {"ports": [{"port": 80}]}});
    assert_eq!(server.post(&format!("{core}/services"), &service).await.code, 201);

    let no_endpoints = "no endpoints available for service \"web\"";
    assert_get_fails(&server, WEB, 503, no_endpoints).await;

    let headers = server.http_raw(Method::GET, WEB, &[], "").await.headers;
    assert!(
        !headers.contains_key("retry-after"),
        "kubectl would repeat the request"
    );

    // The slice has an address without a Pod, which any user who may write EndpointSlices could choose.
    let slice = json!({
        "metadata": {"name": "web", "labels": {"kubernetes.io/service-name": "web"}},
        "addressType": "IPv4",
        "endpoints": [{"addresses": ["192.0.2.1"]}],
        "ports": [{"port": 80}],
    });
    let slices = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
    assert_eq!(server.post(slices, &slice).await.code, 201);
    assert_get_fails(&server, WEB, 503, no_endpoints).await;

    let pod = json!({"metadata": {"name": "web"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    assert_eq!(server.post(&format!("{core}/pods"), &pod).await.code, 201);
    assert_get_fails(&server, POD, 503, "pod \"web\" has no address yet").await;

    let status = json!({"status": {"podIP": "127.0.0.1", "podIPs": [{"ip": "127.0.0.1"}]}}).to_string();
    let merge = "application/merge-patch+json";
    let patched = server
        .http(Method::PATCH, &format!("{core}/pods/web/status"), merge, status)
        .await;
    assert_eq!(patched.code, 200, "{patched}");
    assert_get_fails(&server, POD, 400, "address not allowed").await;

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_administrators_use_the_proxy() {
    let server = TestServer::start().await;
    for (user, group) in [("alice", "svcnet:viewers"), ("system:node:n2", "system:nodes")] {
        let headers = [("impersonate-user", user), ("impersonate-group", group)];
        for path in [WEB, POD] {
            for method in [Method::GET, Method::POST, Method::OPTIONS] {
                let code = server.http_raw(method.clone(), path, &headers, "").await.code;
                assert_eq!(code, 403, "{user} {method} {path}");
            }
        }
    }

    let relative = WEB.trim_end_matches('/');
    let reply = server
        .http_raw(Method::GET, &format!("{relative}?a=b"), &[], "")
        .await;
    assert_eq!(reply.code, 301);
    assert_eq!(reply.headers["location"], format!("{WEB}?a=b"));

    server.stop().await;
}

/// Responds with a page that shows the request line, or with a redirect.
async fn serve_pages(listener: TcpListener) {
    let address = listener.local_addr().unwrap();
    while let Ok((mut stream, _)) = listener.accept().await {
        let request = read_until(&mut stream, "\r\n\r\n").await;
        let line = request.split(" HTTP/").next().unwrap();
        let page = format!("<a href=\"/next\">{line}</a>");

        let head = match line {
            "GET /old" => format!("302 Found\r\nLocation: http://{address}/new?a=b"),
            "GET /text" => "200 OK\r\nContent-Type: text/plain".to_string(),
            _ => "200 OK\r\nContent-Type: text/html\r\nAccess-Control-Allow-Origin: *".to_string(),
        };

        let body = if line.starts_with("HEAD") { "" } else { &page };
        let response = format!("HTTP/1.1 {head}\r\nContent-Length: {}\r\n\r\n{body}", page.len());
        stream.write_all(response.as_bytes()).await.unwrap();
    }
}

/// Pods, Services and nodes share this code. Only a node may have a loopback address.
#[tokio::test(flavor = "multi_thread")]
async fn all_methods_are_forwarded_and_links_point_through_the_proxy() {
    let server = TestServer::start().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = format!("/api/v1/nodes/n1:{}/proxy", listener.local_addr().unwrap().port());
    tokio::spawn(serve_pages(listener));

    let addresses = json!([{"type": "InternalIP", "address": "127.0.0.1"}]);
    let node = json!({"metadata": {"name": "n1"}, "status": {"addresses": addresses}});
    assert_eq!(server.post("/api/v1/nodes", &node).await.code, 201);

    for method in [
        Method::DELETE,
        Method::GET,
        Method::OPTIONS,
        Method::PATCH,
        Method::POST,
        Method::PUT,
    ] {
        let reply = server
            .http_raw(method.clone(), &format!("{proxy}/a"), &[], "")
            .await;
        assert_eq!(reply.code, 200, "{method}");
        assert_eq!(reply.body, format!("<a href=\"{proxy}/next\">{method} /a</a>"));
        assert!(!reply.headers.contains_key("access-control-allow-origin"));
    }

    for (method, path, code) in [
        (Method::HEAD, "/a", 200),
        (Method::OPTIONS, "", 200),
        (Method::TRACE, "/a", 405),
    ] {
        let reply = server
            .http_raw(method.clone(), &format!("{proxy}{path}"), &[], "")
            .await;
        assert_eq!(reply.code, code, "{method}");
    }

    let redirect = server
        .http_raw(Method::GET, &format!("{proxy}/old"), &[], "")
        .await;
    assert_eq!(redirect.headers["location"], format!("{proxy}/new?a=b"));

    let plain_text = server
        .http_raw(Method::GET, &format!("{proxy}/text"), &[], "")
        .await;
    assert_eq!(plain_text.body, "<a href=\"/next\">GET /text</a>");

    server.stop().await;
}

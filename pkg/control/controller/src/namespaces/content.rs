//! Lists and deletes the objects of a namespace, with bounded memory.
//!
//! Their kinds include custom and aggregated ones, so a response may be large and have any shape. Only the
//! names, uids and finalizers are decoded.

use futures::{AsyncReadExt as _, io};
use http::HeaderValue;
use http::header::ACCEPT;
use kube::Client;
use kube::api::{DeleteParams, DynamicObject, ListParams, Preconditions, Resource as _};
use kube::core::{ApiResource, Request, Status};
use serde::Deserialize;
use tokio::sync::Mutex;

/// Objects in one page of a list.
const PAGE_LENGTH: u32 = 500;
/// Pages that exceed this size are read one at a time, to bound the memory.
const SHORT_PAGE_BYTES: u64 = 1 << 20;
const PAGE_BYTES_MAX: u64 = 16 << 20;
/// The `Accept` header. It falls back to plain JSON, because an extension API server may not serve metadata.
const METADATA_LIST: &str =
    "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json";

static LONG_PAGE: Mutex<()> = Mutex::const_new(());

/// The objects of one kind in a namespace.
pub(super) struct Content<'a> {
    client: &'a Client,
    collection: Request,
}

/// The pages of a list that are not read yet.
pub(super) struct Pages<'a> {
    content: &'a Content<'a>,
    next: Option<ListParams>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Object {
    pub(super) metadata: Metadata,
}

#[derive(Debug, Deserialize)]
pub(super) struct Metadata {
    name: String,
    uid: Option<String>,
    pub(super) finalizers: Option<Vec<String>>,
}

#[derive(Deserialize)]
struct Page {
    metadata: Option<PageMetadata>,
    items: Option<Vec<Object>>,
}

#[derive(Deserialize)]
struct PageMetadata {
    #[serde(rename = "continue")]
    token: Option<String>,
}

impl<'a> Content<'a> {
    pub(super) fn new(client: &'a Client, namespace: &str, kind: &ApiResource) -> Self {
        Self {
            client,
            collection: Request::new(DynamicObject::url_path(kind, Some(namespace))),
        }
    }

    pub(super) fn pages(&self) -> Pages<'_> {
        Pages {
            content: self,
            next: Some(ListParams::default().limit(PAGE_LENGTH)),
        }
    }

    pub(super) async fn delete(&self, object: &Object) -> Result<(), kube::Error> {
        let params = DeleteParams::background().preconditions(Preconditions {
            uid: object.metadata.uid.clone(),
            resource_version: None,
        });
        let request = self
            .collection
            .delete(&object.metadata.name, &params)
            .map_err(kube::Error::BuildRequest)?;

        // The response may be the whole object. It is read, so that the connection can be reused.
        let response = self.client.request_stream(request).await?;
        io::copy(response.take(PAGE_BYTES_MAX), &mut io::sink())
            .await
            .map_err(kube::Error::ReadEvents)?;
        Ok(())
    }

    /// Returns `None` if the page is too long.
    async fn page(&self, params: &ListParams) -> Result<Option<Page>, kube::Error> {
        let mut request = self.collection.list(params).map_err(kube::Error::BuildRequest)?;
        let accept = HeaderValue::from_static(METADATA_LIST);
        request.headers_mut().insert(ACCEPT, accept);
        let response = self.client.request_stream(request).await?;

        let mut response = Box::pin(response).take(SHORT_PAGE_BYTES);
        let mut text = Vec::new();
        response
            .read_to_end(&mut text)
            .await
            .map_err(kube::Error::ReadEvents)?;
        if response.limit() > 0 {
            return decode(&text).map(Some);
        }

        let _permit = LONG_PAGE.lock().await;
        response.set_limit(PAGE_BYTES_MAX - SHORT_PAGE_BYTES);
        response
            .read_to_end(&mut text)
            .await
            .map_err(kube::Error::ReadEvents)?;
        if response.limit() == 0 {
            return Ok(None);
        }
        decode(&text).map(Some)
    }
}

fn decode(text: &[u8]) -> Result<Page, kube::Error> {
    serde_json::from_slice(text).map_err(kube::Error::SerdeError)
}

impl Pages<'_> {
    /// Returns `None` after the last page.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<Object>>, kube::Error> {
        let Some(mut params) = self.next.take() else {
            return Ok(None);
        };

        let page = loop {
            match self.content.page(&params).await {
                Ok(Some(page)) => break page,
                Ok(None) if params.limit > Some(1) => {
                    params.limit = params.limit.map(|limit| limit.div_ceil(8))
                }
                Ok(None) => {
                    let message = format!("a list of one object is longer than {PAGE_BYTES_MAX} bytes");
                    return Err(kube::Error::Api(
                        Status::failure(&message, "InternalError").with_code(500).boxed(),
                    ));
                }
                // The kind was removed after discovery, or its backend cannot list it. Kubernetes skips both.
                Err(kube::Error::Api(status)) if matches!(status.code, 404 | 405) => return Ok(None),
                Err(error) => return Err(error),
            }
        };

        if let Some(token) = page.metadata.and_then(|metadata| metadata.token)
            && !token.is_empty()
        {
            self.next = Some(params.continue_token(&token));
        }
        Ok(Some(page.items.unwrap_or_default()))
    }
}

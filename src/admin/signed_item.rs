//! `POST /forget` and `POST /drain`: take the removal or the drain of a node, signed with the full
//! keyring.
//!
//! The signature authorises the request, and gossip verifies the signature. Sending an item again
//! changes nothing. The content type is required because a web page in a browser cannot send this
//! content type to another site without that site's consent.

use std::sync::atomic::Ordering;
use std::time::Duration;

use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use hyper::body::{Body as _, Incoming};
use hyper::header::CONTENT_TYPE;
use hyper::{Method, Request, StatusCode};
use tokio::time::timeout;

use super::backend::PostError;
use super::server::{Answer, Server, method_not_allowed, text};

/// Maximum size of the body in bytes. An item has at most a quarter of this.
const MAX_BODY: usize = 4 << 10;
/// Time limit for the body to arrive, and again for the item to be processed.
const TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn answer(request: Request<Incoming>, server: &Server) -> Answer {
    if request.method() != Method::POST {
        return method_not_allowed("POST");
    }
    if let Some(rejection) = server.check_host(&request) {
        return rejection;
    }
    if request
        .headers()
        .get(CONTENT_TYPE)
        .is_none_or(|kind| kind != "application/octet-stream")
    {
        return text(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "the body must be application/octet-stream\n",
        );
    }
    if request.body().size_hint().lower() > MAX_BODY as u64 {
        return too_large();
    }
    let is_drain = request.uri().path() == "/drain";
    let item = match timeout(
        TIMEOUT,
        Limited::new(request.into_body(), MAX_BODY).collect(),
    )
    .await
    {
        Ok(Ok(body)) => body.to_bytes(),
        Ok(Err(error)) if error.is::<LengthLimitError>() => return too_large(),
        Ok(Err(_)) => return text(StatusCode::BAD_REQUEST, "the body is incomplete\n"),
        Err(_) => {
            return text(
                StatusCode::REQUEST_TIMEOUT,
                "the body did not arrive in time\n",
            );
        }
    };
    server.wait_for_turn().await;
    let result = if is_drain {
        Ok(server.backend.drain(&item))
    } else {
        timeout(TIMEOUT, server.backend.forget(item.to_vec())).await
    };
    match result
        .unwrap_or_else(|_| Err(PostError::Unavailable("gossip does not answer".to_owned())))
    {
        Ok(done) => text(StatusCode::OK, format!("{done}\n")),
        Err(PostError::Rejected(reason)) => {
            server
                .rejections
                .signed_item
                .fetch_add(1, Ordering::Relaxed);
            text(StatusCode::FORBIDDEN, format!("{reason}\n"))
        }
        Err(PostError::Unavailable(reason)) => {
            text(StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n"))
        }
    }
}

fn too_large() -> Answer {
    text(
        StatusCode::PAYLOAD_TOO_LARGE,
        format!("the body has more than {MAX_BODY} bytes\n"),
    )
}

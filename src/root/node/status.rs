//! Asks the agent over its Unix socket, for the commands that run as root.
//!
//! The agent is unprivileged, so its answer is not fully trusted. A command may abort because of
//! the answer, but must validate anything from it before writing that to a file.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use crate::admin::Status;
use crate::agent::process::root_link::Request;
use crate::config::Config;
use crate::report::admin::MAX_ANSWER_BYTES;
use crate::world::ANSWER_TIMEOUT;
use crate::world::real::Link;

pub(crate) async fn ask(config: &Config) -> Result<Status> {
    request(&config.state_dir, &Request::Status).await
}

/// Sends one request to the agent with this state directory, and returns its answer.
pub(crate) async fn request<T: DeserializeOwned>(directory: &Path, request: &Request) -> Result<T> {
    let answer = async {
        let user = directory.metadata()?.uid();
        let mut link = Link::connect(directory, user, MAX_ANSWER_BYTES).await?;
        link.send(request).await?;
        timeout(ANSWER_TIMEOUT, link.receive()).await?
    };
    let path = Link::path(directory);
    answer
        .await
        .with_context(|| format!("the agent does not answer at {}", path.display()))
}

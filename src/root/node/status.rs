//! Reads the agent's status for the commands that run as root.
//!
//! The agent is unprivileged, so its answer is not fully trusted. A command may abort because of
//! the answer, but must validate anything from it before writing that to a file.

use std::os::unix::fs::MetadataExt as _;

use anyhow::{Context as _, Result};
use tokio::time::timeout;

use crate::admin::Status;
use crate::agent::process::root_link::Request;
use crate::config::Config;
use crate::report::admin::MAX_ANSWER_BYTES;
use crate::world::ANSWER_TIMEOUT;
use crate::world::real::Link;

/// Requests the agent's status over the Unix socket in its state directory.
pub(crate) async fn ask(config: &Config) -> Result<Status> {
    let directory = &config.state_dir;
    let answer = async {
        let user = directory.metadata()?.uid();
        let mut link = Link::connect(directory, user, MAX_ANSWER_BYTES).await?;
        link.send(&Request::Status).await?;
        timeout(ANSWER_TIMEOUT, link.receive()).await?
    };
    let path = Link::path(directory);
    answer
        .await
        .with_context(|| format!("the agent does not answer at {}", path.display()))
}

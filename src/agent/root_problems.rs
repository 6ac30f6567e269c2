//! The problems of the root service. The service has no port of its own, so it writes them to a
//! file beside the agent's configuration, and the agent shows them in its status and metrics.

use std::io::ErrorKind;

use super::backend::AdminBackend;
use crate::support::text::printable;

const MAX_FILE_BYTES: usize = 64 << 10;
const MAX_PROBLEMS: usize = 16;
const MAX_LINE_BYTES: usize = 1_000;

/// Reads the problems again, if the root service has written this agent's configuration.
pub(super) async fn refresh(backend: &AdminBackend) {
    let path = match &backend.config.load().file {
        Some(file) if file.ends_with("agent.yaml") => file.with_file_name("problems"),
        _ => return,
    };
    let text = match backend.world.store.read(&path, MAX_FILE_BYTES).await {
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        Err(error) => format!(
            "see {}, which the agent cannot read: {error}",
            path.display()
        ),
    };
    backend.conditions.lock().root_problems = text
        .lines()
        .filter(|line| !line.trim().is_empty())
        .take(MAX_PROBLEMS)
        .map(|line| printable(&line[..line.floor_char_boundary(MAX_LINE_BYTES)]))
        .collect();
}

//! Saves the newest order to pause, so that it outlasts a restart while no other node answers.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::warn;

use super::learnt::read;
use crate::gossip::{Pause, PauseOrder};
use crate::support::json_file::{self, Undecodable};
use crate::world::World;

#[derive(Serialize, Deserialize)]
struct Saved {
    cluster: String,
    /// The seconds since 1970 at which the order had its age.
    at: u32,
    #[serde(flatten)]
    order: PauseOrder,
}

/// Restores the saved order, and then saves each new one.
pub(crate) async fn follow(
    world: &World,
    path: &Path,
    cluster: String,
    pause: watch::Sender<Pause>,
) {
    let (mut changes, mut has_other_format) = (pause.subscribe(), false);
    match read(&*world.store, path)
        .await
        .as_deref()
        .map(json_file::decode::<Saved>)
    {
        Ok(Ok(mut saved)) if saved.cluster == cluster => {
            let elapsed = world.wall.unix_seconds().saturating_sub(saved.at);
            saved.order.age_s = saved.order.age_s.saturating_add(elapsed);
            pause.send_if_modified(|pause| pause.restore(Instant::now(), saved.order));
        }
        Ok(Err(error @ Undecodable::UnknownFormat { .. })) => {
            warn!(path = %path.display(), "no pause is saved: the file {error}");
            has_other_format = true;
        }
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            warn!(path = %path.display(), %error, "a saved pause is ignored");
        }
        _ => {}
    }
    // The driver waits for this, also if nothing was saved.
    pause.send_modify(|_| {});
    while !has_other_format && changes.changed().await.is_ok() {
        let saved = Saved {
            cluster: cluster.clone(),
            at: world.wall.unix_seconds(),
            order: changes.borrow_and_update().order(Instant::now()),
        };
        if saved.order.generation == 0 {
            continue;
        }
        let json = serde_json::to_vec_pretty(&saved).expect("a string and numbers");
        // Ignore errors: `store` logs and retries failed writes.
        let _ = world.store.write(path, &json).await;
    }
}

//! Saves the newest order to pause, so that it outlasts a restart while no other node answers.
//!
//! An order is saved when it is new, and again when it has ended. From then on, no date revives it.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::learnt::{MAX_FILE_BYTES, read};
use crate::gossip::{Pause, PauseOrder};
use crate::support::json_file::{self, Undecodable};
use crate::world::{Store, WallClock};

#[derive(Serialize, Deserialize)]
pub(crate) struct SavedPause {
    cluster: String,
    /// The seconds since 1970 at which the order had its measured age.
    at: u32,
    #[serde(flatten)]
    pub(crate) order: PauseOrder,
}

/// Restores the saved order, and then saves each new one.
pub(crate) async fn follow(
    store: &dyn Store,
    wall: &dyn WallClock,
    path: &Path,
    cluster: String,
    pause: watch::Sender<Pause>,
) {
    let (mut saved, mut has_other_format) = (PauseOrder::default(), false);
    let found = read(store, path, MAX_FILE_BYTES).await;
    match found.as_deref().map(json_file::decode::<SavedPause>) {
        Ok(Ok(file)) if file.cluster == cluster => {
            // A date long before the save is wrong, and must not make the order look new.
            let downtime_s = wall.unix_seconds().abs_diff(file.at);
            pause.send_modify(|pause| pause.restore(Instant::now(), file.order, downtime_s));
            saved = file.order;
        }
        Ok(Ok(_)) => {}
        Ok(Err(error @ Undecodable::UnknownFormat { .. })) => {
            warn!(path = %path.display(), "no pause is saved: the file {error}");
            has_other_format = true;
        }
        Ok(Err(error @ Undecodable::Damaged)) => {
            warn!(path = %path.display(), "a saved pause is ignored: the file {error}");
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => warn!(path = %path.display(), %error, "a saved pause is ignored"),
    }
    // The driver waits for this, also if nothing was saved.
    pause.send_modify(|_| {});
    if has_other_format {
        return;
    }

    let mut changes = pause.subscribe();
    loop {
        let (now, known) = (Instant::now(), *changes.borrow_and_update());
        let order = known.measured(now);
        let has_ended = order.left().is_zero();
        if order.rank() != saved.rank() || has_ended != saved.left().is_zero() {
            let unmeasured_s = known.order(now).age_s - order.age_s;
            let file = SavedPause {
                cluster: cluster.clone(),
                at: wall.unix_seconds().saturating_sub(unmeasured_s),
                order,
            };
            let json = serde_json::to_vec_pretty(&file).expect("a string and numbers");
            // Ignore errors: `store` logs and retries failed writes.
            let _ = store.write(path, &json).await;
            saved = order;
        }
        tokio::select! {
            _ = changes.changed() => {}
            () = sleep(order.left()), if !has_ended => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::Ordering;
    use std::time::{Duration, SystemTime};

    use tokio_util::task::AbortOnDropHandle;

    use super::*;
    use crate::agent::state::files::PAUSE;
    use crate::world::testing::Disk;

    const HOUR: u32 = 3_600;
    const TODAY: u32 = 1_800_000_000;

    struct Date(u32);

    impl WallClock for Date {
        fn now(&self) -> SystemTime {
            SystemTime::UNIX_EPOCH + Duration::from_secs(self.0.into())
        }
    }

    async fn start(disk: &Arc<Disk>, date: u32) -> (watch::Sender<Pause>, AbortOnDropHandle<()>) {
        let (disk, pause) = (disk.clone(), watch::Sender::default());
        let followed = pause.clone();
        let task = tokio::spawn(async move {
            let path = Path::new("/state").join(PAUSE);
            follow(&*disk, &Date(date), &path, "kubernetes".into(), followed).await;
        });
        sleep(Duration::from_millis(1)).await;
        (pause, AbortOnDropHandle::new(task))
    }

    async fn minutes_left_after_restart(disk: &Arc<Disk>, date: u32) -> Option<u64> {
        let (pause, _task) = start(disk, date).await;
        let left = pause.borrow().left(Instant::now());
        left.map(|left| left.as_secs().div_ceil(60))
    }

    #[tokio::test(crate = "lab::virtual_time")]
    async fn no_date_revives_a_pause_that_has_ended() {
        let disk = Arc::new(Disk::default());
        let (pause, _task) = start(&disk, TODAY).await;
        pause.send_modify(|pause| pause.give(Instant::now(), 0, HOUR));
        sleep(Duration::from_hours(72)).await;
        for date in [0, TODAY - 1, TODAY, TODAY + 60, u32::MAX] {
            assert_eq!(minutes_left_after_restart(&disk, date).await, None);
        }
        assert_eq!(disk.writes.load(Ordering::Relaxed), 2);
    }

    #[tokio::test(crate = "lab::virtual_time")]
    async fn an_agent_without_an_order_writes_nothing() {
        let disk = Arc::new(Disk::default());
        let _agent = start(&disk, TODAY).await;
        sleep(Duration::from_hours(72)).await;
        assert_eq!(disk.file(PAUSE), None);
    }

    #[tokio::test(crate = "lab::virtual_time")]
    async fn a_released_pause_goes_on_unless_the_date_is_far_from_it() {
        for text in lab::samples::texts(PAUSE) {
            let at = serde_json::from_str::<SavedPause>(&text).unwrap().at;
            let disk = Arc::new(Disk::default());
            disk.put(PAUSE, text.clone().into());
            for (date, minutes) in [
                (at + HOUR, Some(60)),
                (at - 2, Some(120)),
                (at + 3 * HOUR, None),
                (at - 3 * HOUR, None),
                (0, None),
            ] {
                assert_eq!(minutes_left_after_restart(&disk, date).await, minutes);
            }
            assert_eq!(disk.file(PAUSE).unwrap(), text.as_bytes());
        }
        lab::samples::round_trip::<SavedPause>(PAUSE);
    }

    #[tokio::test(crate = "lab::virtual_time")]
    async fn an_estimate_of_another_node_is_saved_as_an_estimate() {
        let disk = Arc::new(Disk::default());
        let (pause, _task) = start(&disk, TODAY).await;
        let order = PauseOrder {
            generation: 7,
            lasts_s: 2 * HOUR,
            age_s: HOUR,
        };
        pause.send_modify(|pause| _ = pause.adopt(Instant::now(), order, true));
        sleep(Duration::from_millis(1)).await;
        let (restarted, _task) = start(&disk, TODAY).await;
        assert_eq!(restarted.borrow().order(Instant::now()), order);
        assert_eq!(restarted.borrow().measured(Instant::now()).age_s, 0);
    }
}

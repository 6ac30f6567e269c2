//! The rules of the data path, tested with in-memory connections and a paused clock.

use super::testing::*;

mod events;
mod handover;
mod limits;
mod race;
mod rebalancing;
mod redials;
mod replay;
mod resets;
mod routing_changes;
mod stop;
mod waiting;

//! Tests the engine against scripted endpoints.

use std::time::Duration;

use super::event::*;
use super::testing::*;
use super::{Moment, Source, policy};

mod baseline;
mod endpoints;
mod evictions;
mod overload;
mod pause;
mod readiness;
mod rebalancing;
mod reports;
mod shutdowns;

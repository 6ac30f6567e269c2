//! Tests these rules with a real engine for the endpoints' health.

use std::time::Duration;

use crate::engine::Moment;
use crate::engine::event::*;
use crate::engine::testing::*;

mod redirect;
mod verdict;

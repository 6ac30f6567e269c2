//! Tests these rules with a real engine for the endpoints' health.

use std::time::Duration;

use crate::engine::event::*;
use crate::engine::testing::*;
use crate::engine::{Moment, policy};

mod redirect;
mod verdict;

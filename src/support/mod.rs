//! Small parts that several modules share, and that know nothing about prismesh.

pub(crate) mod budget;
pub(crate) mod duration;
pub(crate) mod json_file;
pub(crate) mod metrics;
pub(crate) mod mutex;
pub(crate) mod panics;
pub(crate) mod text;
pub(crate) mod token_bucket;
pub(crate) mod yaml;

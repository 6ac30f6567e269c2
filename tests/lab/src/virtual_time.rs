//! Tests in virtual time that take the same course in each run:
//! `#[tokio::test(crate = "lab::virtual_time")]`.
//!
//! A paused clock alone does not make a test repeatable. `select!`, hash tables and libraries such
//! as chitchat draw random numbers, which the [seed](crate::seed) has to determine. The random
//! numbers of `select!` also depend on how many runtimes the process has created before. Each test
//! therefore runs in a process of its own.
//!
//! `crate = ...` makes the attribute use this module in place of `tokio`, so the module provides
//! the items that the generated code needs.

pub use tokio::pin;

pub mod runtime {
    use std::process::{Command, Stdio};

    use crate::{own_process, seed};

    /// This environment variable is set in the child process that runs a single test.
    const INSIDE: &str = "PRISMESH_INSIDE_VIRTUAL_TIME";

    pub struct Builder;

    impl Builder {
        pub fn new_current_thread() -> Builder {
            Builder
        }

        pub fn enable_all(self) -> Builder {
            self
        }

        pub fn build(self) -> Result<Builder, !> {
            Ok(self)
        }

        /// # Panics
        /// If the test fails.
        pub fn block_on(self, test: impl Future<Output = ()>) {
            let result = own_process::run_test(INSIDE, Command::new, Stdio::piped, || {
                seed::assert_controls_randomness();
                seed::seed_test();
                tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .start_paused(true)
                    .build()?
                    .block_on(test);
                Ok(())
            });
            if let Err(error) = result {
                panic!("{error:#}");
            }
        }
    }
}

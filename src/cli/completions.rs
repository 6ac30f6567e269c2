//! `prismesh completions`: a completion script for a shell.

use clap::Args;
use clap_complete::Shell;

use crate::report::output::{Failure, print};

#[derive(Debug, Args)]
pub(super) struct Completions {
    /// The shell
    shell: Shell,
}

impl Completions {
    pub(super) fn execute(self, mut command: clap::Command) -> Result<(), Failure> {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut command, "prismesh", &mut script);
        print(&String::from_utf8_lossy(&script))
    }
}

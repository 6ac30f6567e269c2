//! What the service cannot do at the moment. Each problem is logged once, and the agent shows it in
//! `status` and in a metric for as long as it lasts.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{self, Write as _};

use anyhow::Result;

use crate::agent::service_manager::is_logging_to_journal;
use crate::report::output::print_error;
use crate::root::state::{File, Writer};
use crate::root::user::Account;
use crate::support::text::printable;

/// A part of the service's work. Each part has at most one problem.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Topic {
    Files,
    Rules,
    Secret,
    SealingKey,
    LoadBalancer,
    Publishing,
}

#[derive(Default)]
pub(super) struct Problems(RefCell<BTreeMap<Topic, String>>);

impl Problems {
    /// Records the result of the latest attempt.
    pub(super) fn update<T>(&self, topic: Topic, result: &Result<T>) {
        let mut problems = self.0.borrow_mut();
        let Err(error) = result else {
            if let Some(problem) = problems.remove(&topic) {
                print_error(&format!("resolved: {problem}"));
            }
            return;
        };
        let problem = printable(&format!("{error:#}"));
        if problems.get(&topic) != Some(&problem) {
            // The journal reads the priority "error" from this prefix: see sd-daemon(3).
            let priority = if is_logging_to_journal() { "<3>" } else { "" };
            let _ = writeln!(io::stderr(), "{priority}prismesh: {problem}");
            problems.insert(topic, problem);
        }
    }

    /// Writes the problems to the file that the agent reads.
    pub(super) async fn publish(&self, agent: Account) {
        let mut lines = String::new();
        for problem in self.0.borrow().values() {
            lines.extend([problem, "\n"]);
        }
        let content = if lines.is_empty() {
            None
        } else {
            Some(lines.as_bytes())
        };
        let writer = Writer::lock(agent.group).await;
        let written = writer.and_then(|writer| writer.write(File::Problems, content));
        self.update(Topic::Publishing, &written);
    }
}

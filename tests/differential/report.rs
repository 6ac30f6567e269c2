//! The results of the differential test, as text and as JSON.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use serde::Serialize;

use super::comparison::Comparison;
use super::exemption::Exemption;
use super::pair::{ClientResult, PairResult};
use super::runner::TrialResult;
use super::trial::{APISERVERS, ApiserverKind, ClientKind, Trial};

/// If the test process gets no CPU for longer than this, the trial is not evaluated, because the
/// scheduler then decides which clients fail.
const MAX_STALL: Duration = Duration::from_secs(1);
/// Lines of the agent's log that are shown with a difference.
const LOG_LINES: usize = 60;

/// Number of pairs by result.
#[derive(Clone, Debug, Default, Serialize)]
struct Counts {
    pairs: u64,
    /// The pairs whose client of prismesh is known to have reached the agent.
    redirected: u64,
    both_survived: u64,
    both_failed: u64,
    direct_failed_alone: u64,
    prismesh_failed_alone: u64,
    exempt: BTreeMap<Exemption, u64>,
}

/// The results of all trials.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Results {
    seed: u64,
    /// Number of trials that were evaluated.
    trials: BTreeMap<ApiserverKind, u64>,
    /// Number of trials that were not evaluated, because the test process stalled for longer than
    /// `MAX_STALL`.
    not_evaluated: u64,
    /// Number of faults of the node in the evaluated trials.
    node_faults: BTreeMap<String, u64>,
    kinds: BTreeMap<ClientKind, Counts>,
    /// One line for each pair.
    pairs: Vec<String>,
    /// A full description of each pair in which the client of prismesh fared worse, and of each
    /// error of the agent.
    differences: Vec<String>,
}

impl Results {
    pub(crate) fn new(seed: u64) -> Results {
        Results {
            seed,
            ..Results::default()
        }
    }

    pub(crate) fn passed(&self) -> bool {
        self.differences.is_empty()
            && self.kinds.values().any(|counts| counts.redirected > 0)
            && self.not_evaluated <= self.evaluated()
    }

    fn evaluated(&self) -> u64 {
        self.trials.values().sum()
    }

    /// Adds the results of a trial, and returns a description of them.
    pub(crate) fn add(&mut self, result: &TrialResult) -> String {
        let mut text = summarise(result);
        if result.longest_stall > MAX_STALL {
            self.not_evaluated += 1;
            let _ = write!(
                text,
                " | NOT EVALUATED: this machine was stalled for {:?}",
                result.longest_stall
            );
            return text;
        }
        *self.trials.entry(result.trial.apiservers).or_default() += 1;
        let before = self.differences.len();
        for (pair, comparison) in &result.pairs {
            self.pairs.push(pair_line(result, pair, comparison));
            let counts = self.kinds.entry(pair.pair.kind).or_default();
            counts.pairs += 1;
            counts.redirected += u64::from(pair.was_redirected == Some(true));
            match comparison {
                Comparison::BothSurvived => counts.both_survived += 1,
                Comparison::BothFailed => counts.both_failed += 1,
                Comparison::DirectFailedAlone => counts.direct_failed_alone += 1,
                Comparison::Exempt(exemption) => *counts.exempt.entry(*exemption).or_default() += 1,
                Comparison::Difference(_) => {
                    counts.prismesh_failed_alone += 1;
                    self.differences
                        .push(self.describe_difference(result, pair, comparison));
                }
            }
        }
        if let Some(error) = &result.agent_error {
            self.differences.push(format!(
                "trial {} of seed {}: {error}",
                result.trial.number, self.seed
            ));
        }
        for (_, fault) in &result.trial.node_faults {
            let name = format!("{fault:?}")
                .chars()
                .take_while(char::is_ascii_alphabetic)
                .collect();
            *self.node_faults.entry(name).or_default() += 1;
        }
        for difference in &self.differences[before..] {
            let _ = write!(text, "\n{difference}");
        }
        text
    }

    fn describe_difference(
        &self,
        result: &TrialResult,
        pair: &PairResult,
        comparison: &Comparison,
    ) -> String {
        let TrialResult {
            trial,
            outages,
            node,
            longest_stall,
            ..
        } = result;
        let mut text = format!(
            "trial {} of seed {}, {:?}: {comparison}\n",
            trial.number, self.seed, pair.pair.kind
        );
        let _ = writeln!(
            text,
            "  connected at {:.2} s, for {:?}, from port {}; redirected: {:?}",
            pair.connected.as_secs_f64(),
            pair.pair.duration,
            pair.port,
            pair.was_redirected
        );
        let _ = writeln!(text, "  with prismesh: {}", describe_client(&pair.proxied));
        for (apiserver, client) in &pair.direct {
            let _ = writeln!(
                text,
                "  direct, api-{}: {}",
                apiserver + 1,
                describe_client(client)
            );
        }
        for fault in &trial.faults {
            let _ = writeln!(text, "  planned fault: {fault}");
        }
        for outage in outages {
            let (number, from) = (outage.apiserver + 1, outage.from.as_secs_f64());
            let to = outage.to.map_or("the end".to_owned(), |to| {
                format!("{:.3} s", to.as_secs_f64())
            });
            let _ = writeln!(
                text,
                "  actual fault: api-{number} {:?} {from:.3} s to {to}",
                outage.kind
            );
        }
        for event in &node.events {
            let _ = writeln!(text, "  actual fault: {event:.3?}");
        }
        for line in result.root_log.lines() {
            let _ = writeln!(text, "  root: {line}");
        }
        let _ = writeln!(text, "  longest stall of this machine: {longest_stall:?}");
        let _ = writeln!(
            text,
            "  state after the failure: {}",
            pair.diagnostics.as_deref().unwrap_or("not recorded")
        );
        let lines: Vec<&str> = result.agent_log.lines().collect();
        for line in &lines[lines.len().saturating_sub(LOG_LINES)..] {
            let _ = writeln!(text, "  log: {line}");
        }
        text
    }

    /// The table that is printed at the end.
    pub(crate) fn summary(&self) -> String {
        let trials: Vec<String> = self
            .trials
            .iter()
            .map(|(apiservers, count)| format!("{count} {apiservers:?}"))
            .collect();
        let mut text = format!(
            "\nseed {}: {} trials ({}); {} more were not evaluated, because this machine was \
             stalled\n\n",
            self.seed,
            self.evaluated(),
            trials.join(", "),
            self.not_evaluated
        );
        let _ = writeln!(text, "faults of the node: {:?}\n", self.node_faults);
        text += "               pairs through     both   both direct prismesh exempt:\n";
        text += "                       agent survived failed failed   failed";
        for exemption in Exemption::ALL {
            let _ = write!(text, "{:>8}", format!("{exemption:?}"));
        }
        for (kind, counts) in &self.kinds {
            let Counts {
                pairs,
                redirected,
                both_survived,
                both_failed,
                direct_failed_alone: direct,
                prismesh_failed_alone: prismesh,
                exempt,
            } = counts;
            let _ = write!(
                text,
                "\n{:<14} {pairs:>5} {redirected:>7} {both_survived:>8} {both_failed:>6} {direct:>6} {prismesh:>8}",
                format!("{kind:?}")
            );
            for exemption in Exemption::ALL {
                let _ = write!(text, "{:>8}", exempt.get(&exemption).unwrap_or(&0));
            }
        }
        let _ = write!(text, "\n\n{} differences", self.differences.len());
        if self.not_evaluated > self.evaluated() {
            text.push_str(", but too few trials were evaluated for a result");
        }
        text
    }
}

fn pair_line(result: &TrialResult, pair: &PairResult, comparison: &Comparison) -> String {
    let direct: Vec<String> = pair
        .direct
        .iter()
        .map(|(apiserver, client)| {
            format!("direct, api-{}: {}", apiserver + 1, describe_client(client))
        })
        .collect();
    let (
        Trial {
            number, apiservers, ..
        },
        kind,
    ) = (&result.trial, pair.pair.kind);
    let proxied = describe_client(&pair.proxied);
    format!(
        "{number} {apiservers:?}, {kind:?}: {comparison} | with prismesh: {proxied} | {}",
        direct.join(" | ")
    )
}

fn describe_client(client: &ClientResult) -> String {
    let local = client
        .local
        .map_or("not connected".to_owned(), |local| format!("from {local}"));
    let result = match &client.result {
        Ok(result) => format!("succeeded ({result})"),
        Err(error) => format!("failed ({error})"),
    };
    format!("{local}, {result} at {:.3} s", client.at.as_secs_f64())
}

fn summarise(result: &TrialResult) -> String {
    let mut counts: BTreeMap<String, u64> = BTreeMap::new();
    for (_, comparison) in &result.pairs {
        let name = if let Comparison::Difference(_) = comparison {
            "DIFFERENT".to_owned()
        } else {
            comparison.to_string()
        };
        *counts.entry(name).or_default() += 1;
    }
    let counts: Vec<String> = counts
        .into_iter()
        .map(|(name, count)| format!("{count} {name}"))
        .collect();
    let faults: Vec<String> = result
        .trial
        .faults
        .iter()
        .map(ToString::to_string)
        .chain(
            result
                .node
                .events
                .iter()
                .map(|event| format!("{:?} {:.2?}", event.fault, event.from)),
        )
        .collect();
    let Trial {
        number, apiservers, ..
    } = result.trial;
    let pairs_per_apiserver: Vec<String> = (0..APISERVERS)
        .map(|apiserver| {
            let chosen =
                |(pair, _): &&(PairResult, Comparison)| matches!(pair.direct.as_slice(), [(chosen, _)] if *chosen == apiserver);
            result.pairs.iter().filter(chosen).count().to_string()
        })
        .collect();
    format!(
        "trial {number:>3} {apiservers:?}: {} | pairs at each apiserver: {} | {}",
        counts.join(", "),
        pairs_per_apiserver.join(" "),
        faults.join("; ")
    )
}

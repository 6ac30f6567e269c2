//! The results of the checks, as text and as JSON.

use std::fmt;
use std::path::Path;

use serde::Serialize;

use crate::report::output::{Span, Text, Tone};

/// The page of the repository that explains each check under its id.
const PAGE: &str = "docs/reference/DOCTOR.md";
/// Where the packages install the pages.
const INSTALLED: &str = "/usr/share/doc/prismesh/";

/// The result of one check, in ascending order of severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Level {
    /// The check does not apply, or needs something that another check has found missing.
    Skipped,
    Success,
    /// prismesh works, but protects less than it could.
    Warning,
    Error,
}

/// The details of a successful check, or its problem. A problem is an [`Err`], so that `?` ends the
/// check at the first problem.
pub(super) type Finding = Result<String, Problem>;

pub(super) struct Problem {
    pub(super) level: Level,
    /// What is wrong. It is shown without the check's description.
    pub(super) detail: String,
}

pub(super) fn skipped(reason: impl fmt::Display) -> Problem {
    Problem {
        level: Level::Skipped,
        detail: reason.to_string(),
    }
}

pub(super) fn warning(problem: impl fmt::Display) -> Problem {
    Problem {
        level: Level::Warning,
        detail: problem.to_string(),
    }
}

pub(super) fn error(problem: impl fmt::Display) -> Problem {
    Problem {
        level: Level::Error,
        detail: problem.to_string(),
    }
}

/// Succeeds without details if there is no problem. Otherwise lists the first ten problems, one on
/// each line.
pub(super) fn none_of(level: Level, problems: impl IntoIterator<Item = String>) -> Finding {
    const MAX_LINES: usize = 10;
    let mut lines: Vec<String> = problems.into_iter().collect();
    if lines.len() > MAX_LINES {
        let more = lines.drain(MAX_LINES..).count();
        lines.push(format!("and {more} more"));
    }
    if lines.is_empty() {
        Ok(String::new())
    } else {
        Err(Problem {
            level,
            detail: lines.join("\n"),
        })
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct Diagnosis {
    /// No check has found an error.
    pub(super) success: bool,
    categories: Vec<Category>,
    /// How to run the checks that were skipped.
    #[serde(skip)]
    advice: Option<&'static str>,
}

#[derive(Debug, Serialize)]
pub(super) struct Category {
    name: &'static str,
    checks: Vec<Check>,
}

#[derive(Debug, Serialize)]
struct Check {
    id: &'static str,
    description: &'static str,
    result: Level,
    detail: String,
    hint: String,
}

impl Category {
    /// Takes the id, the description and the finding of each check.
    pub(super) fn new(
        name: &'static str,
        checks: impl IntoIterator<Item = (&'static str, &'static str, Finding)>,
    ) -> Category {
        let directory = if Path::new(INSTALLED).join(PAGE).exists() {
            INSTALLED
        } else {
            ""
        };
        let check = |(id, description, finding): (_, _, Finding)| {
            let (result, detail) = finding.map_or_else(
                |problem| (problem.level, problem.detail),
                |detail| (Level::Success, detail),
            );
            Check {
                id,
                description,
                result,
                detail,
                hint: format!("{directory}{PAGE}#{id}"),
            }
        };
        Category {
            name,
            checks: checks.into_iter().map(check).collect(),
        }
    }
}

impl Diagnosis {
    pub(super) fn new(categories: Vec<Category>, advice: Option<&'static str>) -> Diagnosis {
        Diagnosis {
            success: count(&categories, Level::Error) == 0,
            categories,
            advice,
        }
    }

    pub(super) fn text(&self, has_skipped: bool) -> Text {
        let mut text = Text::default();
        let is_shown = |check: &&Check| has_skipped || check.result != Level::Skipped;
        for Category { name, checks } in &self.categories {
            if checks.iter().any(|check| is_shown(&check)) {
                text.paragraph(name);
                checks
                    .iter()
                    .filter(is_shown)
                    .for_each(|check| check.add_to(&mut text));
                text.paragraph("");
            }
        }
        text.append(self.advice.unwrap_or_default().into());
        let [errors, warnings, skipped] = [Level::Error, Level::Warning, Level::Skipped]
            .map(|level| count(&self.categories, level));
        let hint = if has_skipped || skipped == 0 {
            ""
        } else {
            " (--all says why)"
        };
        text.paragraph(&format!(
            "Errors: {errors}. Warnings: {warnings}. Skipped: {skipped}{hint}."
        ));
        text
    }
}

fn count(categories: &[Category], level: Level) -> usize {
    categories
        .iter()
        .flat_map(|category| &category.checks)
        .filter(|check| check.result == level)
        .count()
}

impl Check {
    fn add_to(&self, text: &mut Text) {
        const INDENT: usize = 6;
        let Check {
            id,
            description,
            detail,
            hint,
            ..
        } = self;
        let (mut label, lines): (Span, _) = match self.result {
            Level::Success if detail.is_empty() => {
                (Tone::Good.paint("ok"), description.to_string())
            }
            Level::Success => (Tone::Good.paint("ok"), format!("{description} ({detail})")),
            Level::Skipped => ("skip".into(), format!("{id}: {detail}")),
            Level::Warning => (
                Tone::Warning.paint("WARN"),
                format!("{id}: {detail}\nsee {hint}"),
            ),
            Level::Error => (
                Tone::Bad.paint("FAIL"),
                format!("{id}: {detail}\nsee {hint}"),
            ),
        };
        for line in lines.lines() {
            text.item(label, INDENT, line);
            label = "".into();
        }
    }
}

//! The results of the checks, as text and as JSON.

use std::fmt;
use std::path::Path;

use serde::Serialize;

use crate::cli::output::printable;

/// The page of the repository that explains each check under its id.
const PAGE: &str = "docs/DOCTOR.md";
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
pub(in crate::cli) struct Diagnosis {
    /// No check has found an error.
    pub(super) success: bool,
    categories: Vec<Category>,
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
    pub(super) fn new(categories: Vec<Category>) -> Diagnosis {
        Diagnosis {
            success: count(&categories, Level::Error) == 0,
            categories,
        }
    }
}

fn count(categories: &[Category], level: Level) -> usize {
    categories
        .iter()
        .flat_map(|category| &category.checks)
        .filter(|check| check.result == level)
        .count()
}

impl fmt::Display for Diagnosis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Category { name, checks } in &self.categories {
            writeln!(f, "{name}\n{}", "-".repeat(name.len()))?;
            checks.iter().try_for_each(|check| check.fmt(f))?;
            writeln!(f)?;
        }
        let [errors, warnings] =
            [Level::Error, Level::Warning].map(|level| count(&self.categories, level));
        writeln!(f, "Errors: {errors}. Warnings: {warnings}.")
    }
}

impl fmt::Display for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Check {
            description,
            detail,
            hint,
            ..
        } = self;
        let label = match self.result {
            Level::Success if detail.is_empty() => return writeln!(f, "ok    {description}"),
            Level::Success => return writeln!(f, "ok    {description} ({})", printable(detail)),
            Level::Skipped => return writeln!(f, "skip  {description} ({})", printable(detail)),
            Level::Warning => "WARN",
            Level::Error => "FAIL",
        };
        writeln!(f, "{label}  not true: {description}")?;
        detail
            .lines()
            .try_for_each(|line| writeln!(f, "        {}", printable(line)))?;
        writeln!(f, "        see {hint}")
    }
}

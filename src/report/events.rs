//! `prismesh events`: what all nodes have lately done.

use clap::Args;
use jiff::Timestamp;
use jiff::tz::TimeZone;

use crate::admin::events::{ClusterEvent, RETENTION};
use crate::report::admin::StatusOptions;
use crate::report::output::{Failure, Text, print_json};
use crate::report::table::duration;
use crate::support::duration::seconds;

/// The column at which an event's text begins, after its time.
const INDENT: usize = 10;

#[derive(Debug, Args)]
pub(crate) struct Events {
    /// Show only what happened within this time, such as 10m or 2h
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = seconds)]
    since: u32,

    #[command(flatten)]
    options: StatusOptions,
}

impl Events {
    pub(crate) fn execute(self) -> Result<(), Failure> {
        let mut events: Vec<ClusterEvent> = self.options.get("/events.json")?;
        events.retain(|event| event.latest_ago_s <= self.since.into());
        if self.options.json {
            return print_json(&events);
        }
        let mut text = text(&events, &TimeZone::try_system().unwrap_or(TimeZone::UTC));
        let since = f64::from(self.since).min(RETENTION.as_secs_f64());
        if events.is_empty() {
            text.paragraph(&format!("No event in the last {}.", duration(since)));
        }
        let age = self.options.status()?.started_s_ago;
        if age < since {
            text.paragraph(&format!(
                "This agent started {} ago, and may lack what happened while it was down.",
                duration(age)
            ));
        }
        if since < self.since.into() {
            text.paragraph(&format!(
                "Events are kept for {}. The log has older ones.",
                duration(since)
            ));
        }
        text.print()
    }
}

fn text(events: &[ClusterEvent], zone: &TimeZone) -> Text {
    let (mut text, mut last_day) = (Text::default(), String::new());
    for event in events {
        let time = event
            .time
            .parse::<Timestamp>()
            .unwrap_or_default()
            .to_zoned_datetime(zone.clone());
        let day = time.strftime("%F %Z").to_string();
        if day != last_day {
            text.paragraph(&day);
            last_day = day;
        }
        text.item(
            time.strftime("%T").to_string(),
            INDENT,
            &event.marked_text(),
        );
    }
    text
}

//! The flags of `run` and `config check`, made from the table of settings.

use std::path::PathBuf;

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};

use crate::config::{DefaultValue, Layer, Origin, Setting, Sources};

#[derive(Debug, Args)]
#[command(
    after_help = "Every setting can be given as a flag, as an environment variable, or in the configuration file. Flags override \
                  the environment, and the environment overrides the file. A list replaces the whole list of a lower source. \
                  Lists in the environment are separated by spaces."
)]
pub(crate) struct Settings {
    /// A YAML file with settings [default: /etc/prismesh/config.yaml if it exists and no cluster is
    /// given] [env: PRISMESH_CONFIG]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,

    #[command(flatten)]
    flags: Flags,
}

impl Settings {
    pub(crate) fn sources(self) -> Sources {
        Sources::from_process(self.config, self.flags.0)
    }
}

/// A flag for each setting.
#[derive(Debug)]
struct Flags(Layer);

impl Args for Flags {
    fn augment_args(command: Command) -> Command {
        command.args(Setting::ALL.map(argument))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Flags::augment_args(command)
    }
}

impl FromArgMatches for Flags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Flags, clap::Error> {
        let mut flags = Flags(Layer::default());
        flags.update_from_arg_matches(matches)?;
        Ok(flags)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        for setting in Setting::ALL {
            if matches.value_source(setting.key()) == Some(ValueSource::CommandLine)
                && let Some(values) = matches.get_many::<String>(setting.key())
            {
                self.0.set(setting, &Origin::Flag(setting), values.cloned());
            }
        }
        Ok(())
    }
}

fn argument(setting: Setting) -> Arg {
    let about = setting.about();
    let default = if about.default == DefaultValue::None {
        String::new()
    } else {
        format!(" [default: {}]", about.default)
    };
    let help = about.help.trim_end_matches('.');
    let repeatable = if about.is_list { "; repeatable" } else { "" };
    Arg::new(about.key)
        .long(about.flag)
        .value_name(about.value)
        .help(format!(
            "{help}{repeatable}{default} [env: {}]",
            setting.variable()
        ))
        .help_heading(about.section)
        .action(if about.is_list {
            ArgAction::Append
        } else {
            ArgAction::Set
        })
}

//! `prismesh config check`: validates the configuration as `run` does, and prints it with the
//! origin of each value.

use std::sync::Arc;

use clap::Args;
use serde_json::{Value, json};

use crate::agent::process::StartError;
use crate::agent::runtime::runtime;
use crate::agent::secrets::Secrets;
use crate::config::{Config, ConfigOptions, Settings};
use crate::probe::PreviousCa;
use crate::report::output::{Failure, print, print_error, print_json};
use crate::report::user::service_user;
use crate::root::user::AssumedUser;
use crate::world::real;

#[derive(Debug, Args)]
pub(crate) struct Check {
    /// Print JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    settings: ConfigOptions,
}

pub(crate) fn check(Check { json, settings }: Check) -> Result<(), Failure> {
    let sources = settings.sources();
    let runtime = runtime()?;
    let user = AssumedUser::assume(runtime.block_on(service_user(&sources)).unwrap_or(0))?;
    if let Some(user) = &user {
        print_error(&format!(
            "note: checking as user {}, which runs the service, but outside its sandbox",
            user.name
        ));
    }
    let loaded = runtime.block_on(Config::load(&sources, &real::Files))?;
    // `run` waits for a missing file; here it is an error.
    if let Some(missing) = loaded.missing.first() {
        return Err(missing.error.clone().into());
    }
    let secrets = runtime.block_on(Secrets::load(
        &loaded,
        Arc::new(real::Files),
        Arc::new(real::SystemClock),
        PreviousCa::Never,
    ));
    let secrets = secrets.map_err(StartError::Load)?;
    for warning in loaded
        .warnings
        .iter()
        .chain(&secrets.warning(&loaded.config))
    {
        print_error(&format!("warning: {warning}"));
    }
    if let Some(problem) = secrets.trust.problem() {
        print_error(&format!(
            "warning: {problem}; no certificate would be verified"
        ));
    }
    if json {
        return print_json(&settings_as_json(&loaded.effective));
    }
    print(&loaded.effective.to_commented_yaml())
}

fn settings_as_json(settings: &Settings) -> Value {
    let mut all = json!(settings);
    for (key, value) in settings.to_map() {
        all[&key] = json!({"value": value, "origin": settings.origin(&key).to_string()});
    }
    all
}

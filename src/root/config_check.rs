//! `prismesh config check`: validates the configuration as `run` does, and prints it with the
//! origin of each value.

use std::sync::Arc;

use clap::Args;
use nix::unistd::geteuid;
use serde_json::{Value, json};

use crate::agent::process::StartError;
use crate::agent::runtime::runtime;
use crate::agent::secrets::Secrets;
use crate::config::{
    AGENT_FILE, Config, ConfigOptions, MAX_FILE_BYTES, OPERATOR_FILE, Settings, Snapshot, Sources,
};
use crate::probe::PreviousCa;
use crate::report::output::{Failure, print, print_error, print_json};
use crate::report::user::service_user;
use crate::root::service::desired::{desired, found_settings};
use crate::root::service::pass;
use crate::root::user::AssumedUser;
use crate::world::{Store as _, real};

#[derive(Debug, Args)]
pub(crate) struct Check {
    /// Print JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    settings: ConfigOptions,
}

pub(crate) fn check(Check { json, settings }: Check) -> Result<(), Failure> {
    let is_default_file = settings.config.is_none();
    let mut sources = settings.sources();
    let runtime = runtime()?;
    let files = Snapshot::new(Arc::new(real::Files));
    if geteuid().is_root() && sources.file.is_some() {
        runtime.block_on(read_as_root_service(&mut sources, is_default_file, &files))?;
    }
    let user = AssumedUser::assume(runtime.block_on(service_user(&sources)).unwrap_or(0))?;
    if let Some(user) = &user {
        print_error(&format!(
            "note: checking as user {}, which runs the service, but outside its sandbox",
            user.name
        ));
    }
    let loaded = runtime.block_on(Config::load(&sources, &files))?;
    // `run` waits for a missing file; here it is an error.
    if let Some(missing) = loaded.missing.iter().find(|one| !one.is_expected) {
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

/// Adds the settings that the root service has found. By default the operator's file is checked, and
/// not the agent's file, which is always valid.
async fn read_as_root_service(
    sources: &mut Sources,
    is_default_file: bool,
    files: &Snapshot,
) -> anyhow::Result<()> {
    let node = pass::node().await?;
    sources.found = found_settings(
        &node,
        &pass::read_settings(OPERATOR_FILE).unwrap_or_default(),
    );
    if !is_default_file || sources.file != Some(AGENT_FILE.into()) {
        return Ok(());
    }
    let user = service_user(sources).await.unwrap_or(0);
    if let Some(problem) = desired(pass::observe(node, user).await).problem {
        pass::ignore_finding(problem)?;
    }
    // The snapshot keeps the file, which the agent's user need not be able to read.
    let exists = files
        .read(OPERATOR_FILE.as_ref(), MAX_FILE_BYTES)
        .await
        .is_ok();
    sources.file = exists.then(|| OPERATOR_FILE.into());
    Ok(())
}

fn settings_as_json(settings: &Settings) -> Value {
    let mut all = json!(settings);
    for (key, value) in settings.to_map() {
        all[&key] = json!({"value": value, "origin": settings.origin(&key).to_string()});
    }
    all
}

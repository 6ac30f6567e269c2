//! `prismesh config check`: validates the configuration, and prints it with the origin of each value.

use anyhow::{Context as _, Result};
use nix::unistd::geteuid;

use crate::config::{AGENT_FILE, ConfigError, ConfigOptions, OPERATOR_FILE, Settings, Sources};
use crate::report::output::{Failure, print, print_error};
use crate::root::node::state::{self, File};
use crate::root::service::desired::agent_settings;
use crate::root::service::reconcile;
use crate::world::real;
use crate::world::real::runtime;

pub(crate) fn check(options: ConfigOptions) -> Result<(), Failure> {
    let sources = options.sources();
    let settings = runtime()?.block_on(read(&sources))?;
    if let Some(file) = &sources.file
        && settings.cluster.is_none()
    {
        let problem = "it is incomplete without what `prismesh enable` finds out";
        let fix = format!(
            "as root, `prismesh enable --dry-run` checks {OPERATOR_FILE}. To configure the agent by hand, set `cluster`"
        );
        return Err(ConfigError::new(file.display(), problem, fix).into());
    }
    for warning in sources.parse(&settings)?.warnings() {
        print_error(&format!("warning: {warning}"));
    }
    print(&settings.to_commented_yaml())
}

/// Reads the settings to check. If the node has a root service, the caller is root and no setting
/// is given as a flag, reads them as the root service would. Otherwise reads them as `prismesh run`
/// would.
async fn read(sources: &Sources) -> Result<Settings> {
    let is_managed =
        geteuid().is_root() && File::Agent.exists()? && sources.flags == Settings::default();
    let file = sources.file.as_ref().and_then(|file| file.to_str());
    let (true, Some(file)) = (is_managed, file) else {
        return Ok(sources.read(&real::Files).await?);
    };
    let node = reconcile::node().await?;
    let (operator, node) = if file == AGENT_FILE || file == OPERATOR_FILE {
        // Check the operator's file even if asked for `AGENT_FILE`. The root service generates
        // `AGENT_FILE` only from valid settings, so checking it would hide the operator's mistakes.
        let observed = reconcile::observe(node).await;
        (observed.operator?.0, observed.node)
    } else {
        let text = state::read(file)?.with_context(|| format!("{file} does not exist"))?;
        (
            reconcile::operator_settings(file, &text, &node).await?,
            node,
        )
    };
    Ok(agent_settings(operator, &node)?.with_defaults(sources.hostname.as_deref()))
}

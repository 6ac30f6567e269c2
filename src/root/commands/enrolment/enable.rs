//! `prismesh enable`: records the operator's choices, starts the root service and the agent, and
//! waits for the result.

use std::fs;

use anyhow::{Result, anyhow, ensure};

use super::install::Installation;
pub(crate) use super::options::Options;
use super::plan::{FileContents, Plan};
use super::units::{self, AGENT, ROOT_SERVICE, systemctl};
use super::{command, proof};
use crate::protection::verdict::Level;
use crate::report::output::{Failure, Text, print, print_error};
use crate::root::commands::interruption::unless_interrupted;
use crate::root::control_plane;
use crate::root::node::state::{self, File, Writer, agent_status};
use crate::root::node::user::Account;
use crate::world::real::{exists, runtime};

impl Options {
    pub(crate) fn execute(self) -> Result<(), Failure> {
        runtime()?.block_on(self.run())
    }

    async fn run(&self) -> Result<(), Failure> {
        let _lock = command::begin().await?;
        let mut plan = Plan::new(self).await?;
        let installation = Installation::plan(plan.node.choices.pods)?;
        let kubeconfigs = control_plane::changes(plan.control_plane_server().as_ref())?;
        // A later failure does not roll back the Secret and the RBAC roles, because other nodes may
        // be using them by then.
        let mut changed = plan.publish(self).await?;
        changed.extend(installation.paths());
        for (file, content) in plan.changed_files().await? {
            changed.push(file.path());
            if self.dry_run
                && file == File::Agent
                && let Some(text) = content
            {
                let text = String::from_utf8_lossy(&text);
                let public: Vec<&str> = text
                    .lines()
                    .filter(|line| !line.contains("-data: "))
                    .collect();
                print(&format!(
                    "{} would be, without CA, keys and token:\n{}\n",
                    file.path(),
                    public.join("\n")
                ))?;
            }
        }
        let needs_restart = !changed.is_empty();
        for unit in [ROOT_SERVICE, AGENT] {
            if !units::is_active(unit)? || !units::is_enabled()? {
                changed.push(unit.to_owned());
            }
        }
        changed.extend(kubeconfigs);
        if self.dry_run {
            return command::report(&changed, true);
        }

        // If an earlier `enable --control-plane` edited kubeconfigs and that option no longer
        // applies, restore them. Do this first: the edited kubeconfigs rely on the redirect, which
        // the steps below may remove.
        if plan.control_plane_server().is_none() {
            control_plane::restore()?;
        }
        let before = Before::observe()?;
        let Err(error) = unless_interrupted(carry_out(&plan, &installation, needs_restart)).await
        else {
            return command::report(&changed, false);
        };
        Err(match before.restore(&installation, needs_restart).await {
            Ok(()) => anyhow!("{error:#}. This node is as it was before"),
            Err(second) => anyhow!("{error:#}. The changes could not be undone: {second:#}"),
        }
        .into())
    }
}

async fn carry_out(plan: &Plan, installation: &Installation, needs_restart: bool) -> Result<()> {
    installation.apply()?;
    if needs_restart {
        // Stop the root service first: it still uses the old options, and would overwrite these
        // files.
        units::stop(ROOT_SERVICE)?;
        write(&plan.inputs()?, Account::of_agent()?).await?;
    }
    units::set_enabled(true)?;
    print_error("starting the agent, and waiting for its verdict");
    // The agent's unit also starts the root service. On a restart, the new agent process inherits
    // the open connections.
    systemctl(&[if needs_restart { "restart" } else { "start" }, AGENT])?;

    let mut verdict = proof::wait().await?;
    if verdict.level != Level::Unprotected
        && let Some(server) = plan.control_plane_server()
        && !control_plane::point(&agent_status().await?, &server)?.is_empty()
    {
        print_error("waiting for the verdict on the control plane's clients");
        verdict = proof::wait().await?;
    }
    let text = verdict.to_string();
    // An error is printed as one line.
    ensure!(
        verdict.level != Level::Unprotected,
        text.replace('\n', "; ")
    );
    // Ignore print errors: a closed stdout must not roll back a successful `enable`.
    let _ = Text::from(text).print();
    Ok(())
}

/// The node's state before `enable`, for rolling back after a failure.
struct Before {
    files: FileContents,
    has_pointed_clients: bool,
    has_directory: bool,
    is_enabled: bool,
    is_active: bool,
}

impl Before {
    fn observe() -> Result<Before> {
        let mut files = Vec::new();
        for file in File::LEARNED
            .into_iter()
            .chain([File::Enrolment, File::Accepted, File::Agent])
        {
            files.push((file, file.read()?));
        }
        Ok(Before {
            files,
            has_pointed_clients: !control_plane::changes(None)?.is_empty(),
            has_directory: exists(state::DIRECTORY)?,
            is_enabled: units::is_enabled()?,
            is_active: units::is_active(AGENT)?,
        })
    }

    async fn restore(&self, installation: &Installation, needs_restart: bool) -> Result<()> {
        if !self.has_pointed_clients {
            control_plane::restore()?;
        }
        units::set_enabled(self.is_enabled)?;
        if self.is_active && !needs_restart {
            return Ok(());
        }
        if self.is_active {
            units::stop(ROOT_SERVICE)?;
        } else {
            command::turn_off()?;
        }
        if self.has_directory {
            write(&self.files, Account::of_agent()?).await?;
        } else if exists(state::DIRECTORY)? {
            fs::remove_dir_all(state::DIRECTORY)?;
        }
        installation.undo()?;
        if self.is_active {
            systemctl(&["restart", AGENT])?;
        }
        Ok(())
    }
}

async fn write(files: &[(File, Option<Vec<u8>>)], agent: Account) -> Result<()> {
    let writer = Writer::lock(agent.group).await?;
    for (file, content) in files {
        writer.write(*file, content.as_deref())?;
    }
    Ok(())
}

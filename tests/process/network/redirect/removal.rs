//! The guard of `disable` and of the package's removal.

use std::net::SocketAddr;

use super::node::*;
use crate::support::*;

#[test]
fn removal_needs_a_load_balancer_that_answers() -> Result<()> {
    in_namespace_as_root(async {
        let mut node = Node::new(LOAD_BALANCER).await?;
        node.let_load_balancer_answer_probes()?;
        let address = LOAD_BALANCER.parse::<SocketAddr>()?.ip();
        let certificate = node.env.ca.server_certificate("second", &[address])?;
        let _second = node
            .env
            .start_apiserver_with(12, |options| options.certificate = certificate)
            .await?;
        node.agent = node.agent.endpoint(12);
        let _service = node.load().await?;
        let agent = node.agent.start_ready(&[11, 12]).await?;
        wait_for_path(LOAD_BALANCER, Path::Agent).await?;
        let (succeeded, text) = run_prismesh(&["disable", "--before-removal"])?;
        ensure!(succeeded, "{text}");

        // The load balancer leads only to this apiserver, so both are silent.
        node.apiserver.suspend()?;
        agent
            .wait_for_log(&[LOAD_BALANCER, "may lead to an apiserver"], TIMEOUT)
            .await?;
        let (succeeded, text) = run_prismesh(&["disable", "--before-removal"])?;
        ensure!(!succeeded && text.contains("gives no answer"), "{text}");
        Ok(())
    })
}

#[test]
fn removal_names_a_load_balancer_that_the_agent_does_not_check() -> Result<()> {
    in_namespace_as_root(async {
        let mut node = Node::new(LOAD_BALANCER).await?;
        node.let_load_balancer_answer_probes()?;
        node.agent = node.agent.load_balancer(12);
        let _service = node.load().await?;
        let _agent = node.agent.start_ready(&[11]).await?;
        wait_for_path(LOAD_BALANCER, Path::Agent).await?;
        let (succeeded, text) = run_prismesh(&["disable", "--before-removal"])?;
        let expected = format!("does not check {LOAD_BALANCER}");
        ensure!(!succeeded && text.contains(&expected), "{text}");
        ensure!(!text.contains("Repair"), "{text}");
        Ok(())
    })
}

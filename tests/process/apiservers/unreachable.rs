//! Endpoints to which the kernel has no route, or that a routing rule forbids, while others are
//! reachable.

use lab::netns::run;

use crate::support::*;

/// Runs a test in a namespace whose first routing rules can be changed.
fn with_routing_rules(body: impl Future<Output = Result<()>>) -> Result<()> {
    in_namespace(async {
        // The rule for local addresses normally comes first, and would match the apiservers on
        // loopback. Move it back, so that the test's rules come before it.
        run("ip rule add pref 1000 lookup local")?;
        run("ip rule del pref 0")?;
        body.await
    })
}

#[test]
fn an_endpoint_without_a_route_is_down_and_status_names_the_errno() -> Result<()> {
    with_routing_rules(one_unreachable())
}

async fn one_unreachable() -> Result<()> {
    let (env, _apiservers, agent) = TestEnv::start(&[11, 12]).await?;
    run("ip route add unreachable default table 100")?;
    for (action, errno) in [
        ("prohibit", "EACCES"),
        ("unreachable", "ENETUNREACH"),
        ("blackhole", "EINVAL"),
        ("lookup 100", "EHOSTUNREACH"),
    ] {
        let rule = format!("to {}/32 pref 10 {action}", env.subnet.ip(11));
        run(&format!("ip rule add {rule}"))?;
        agent
            .wait_for_state(env.endpoint(11), "down", TIMEOUT)
            .await
            .context(action)?;
        // Start a second agent. It has no connection to the endpoint yet, so it must dial, and can
        // report the dial's errno.
        let late = env.agent().node("late", 32);
        let late = late.endpoints(&[11, 12]).start_ready(&[12]).await?;
        late.wait_for_state(env.endpoint(11), "down", TIMEOUT)
            .await?;
        let shown = late.run_subcommand("status")?;
        ensure!(
            unwrapped(&shown).contains(errno),
            "{action}: status does not name {errno}:\n{shown}"
        );
        for _ in 0..5 {
            let response = env.client(&agent, "/")?.get(TIMEOUT).await?;
            ensure!(
                response.server.as_deref() == Some("api-12"),
                "{action}: {response:?}"
            );
        }
        run(&format!("ip rule del {rule}"))?;
        agent
            .wait_for_state(env.endpoint(11), "ready", TIMEOUT)
            .await
            .context(action)?;
    }
    agent.check_no_panic().await
}

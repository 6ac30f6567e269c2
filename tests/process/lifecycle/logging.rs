//! A log that cannot be written, or that is not read. The agent drops lines, and nothing else
//! changes.

use std::fs::{File, OpenOptions};
use std::io::Read;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use lab::status::admin_page;
use rustix::process::Signal;

use crate::support::*;

/// Starts two apiservers and an agent. The shell command `redirect` changes the agent's standard
/// error.
async fn start(env: &TestEnv, redirect: &str) -> Result<(Vec<Process>, Agent)> {
    env.start_with_apiservers(env.agent().after_shell(redirect), &[11, 12])
        .await
}

/// Creates a named pipe, and opens it for reading.
fn create_fifo(env: &TestEnv) -> Result<(PathBuf, File)> {
    let path = env.path("log");
    rustix::fs::mknodat(
        rustix::fs::CWD,
        &path,
        rustix::fs::FileType::Fifo,
        rustix::fs::Mode::RWXU,
        0,
    )?;
    // Non-blocking only while it is opened, because there is no writer yet.
    let reader = OpenOptions::new()
        .read(true)
        .custom_flags(i32::try_from(rustix::fs::OFlags::NONBLOCK.bits())?)
        .open(&path)?;
    rustix::io::ioctl_fionbio(&reader, false)?;
    Ok((path, reader))
}

/// Checks that the agent still follows its apiservers, serves clients, answers on its admin port,
/// and exits on SIGTERM.
async fn check_unaffected(
    env: &TestEnv,
    mut agent: Agent,
    mut apiservers: Vec<Process>,
) -> Result<()> {
    for host in [11, 12] {
        apiservers.remove(0).kill();
        agent
            .wait_for_state(env.endpoint(host), "down", TIMEOUT)
            .await?;
        let response = env.client(&agent, "/")?.get(TIMEOUT).await;
        ensure!(host == 12 || response.is_ok(), "{response:?}");
        apiservers.push(env.start_apiserver(host).await?);
        agent
            .wait_for_state(env.endpoint(host), "ready", TIMEOUT)
            .await?;
    }
    env.check_serves(&agent).await?;
    ensure!(admin_page(agent.admin, "/healthz").await? == "ok\n");
    ensure!(
        agent.metric("prismesh_panics_total").await? == 0.0,
        "the agent panicked"
    );
    let begin = Instant::now();
    let status = agent.stop().await?;
    ensure!(status.success(), "{status}");
    ensure!(
        begin.elapsed() < allowed(secs(1)),
        "the exit takes {:?}",
        begin.elapsed()
    );
    Ok(())
}

async fn check_drops_are_counted(agent: &Agent) -> Result<()> {
    agent
        .wait_for_metric("prismesh_log_lines_dropped_total", TIMEOUT, |lines| {
            lines > 0.0
        })
        .await?;
    Ok(())
}

#[tokio::test]
async fn a_closed_log_pipe_only_costs_log_lines() -> Result<()> {
    let env = TestEnv::new().await?;
    let (path, reader) = create_fifo(&env)?;
    let (apiservers, mut agent) = start(&env, &format!("exec 2>{}", path.display())).await?;
    drop(reader);
    agent.process.signal(Signal::HUP)?;
    check_drops_are_counted(&agent).await?;
    check_unaffected(&env, agent, apiservers).await
}

#[tokio::test]
async fn a_full_disk_only_costs_log_lines() -> Result<()> {
    let env = TestEnv::new().await?;
    let (apiservers, agent) = start(&env, "exec 2>/dev/full").await?;
    check_drops_are_counted(&agent).await?;
    check_unaffected(&env, agent, apiservers).await
}

#[tokio::test]
async fn a_file_size_limit_only_costs_log_lines() -> Result<()> {
    let env = TestEnv::new().await?;
    let log = env.path("limited.log");
    // The unit is 512 or 1,024 bytes, depending on the shell.
    let (apiservers, agent) =
        start(&env, &format!("ulimit -f 1; exec 2>>{}", log.display())).await?;
    check_drops_are_counted(&agent).await?;
    check_unaffected(&env, agent, apiservers).await
}

#[tokio::test]
async fn a_closed_standard_error_changes_nothing() -> Result<()> {
    let env = TestEnv::new().await?;
    let (apiservers, agent) = start(&env, "exec 2>&-").await?;
    check_unaffected(&env, agent, apiservers).await
}

#[tokio::test]
async fn a_read_only_standard_error_only_costs_log_lines() -> Result<()> {
    let env = TestEnv::new().await?;
    let (apiservers, agent) = start(&env, "exec 2</dev/null").await?;
    check_drops_are_counted(&agent).await?;
    check_unaffected(&env, agent, apiservers).await
}

#[tokio::test]
async fn a_stalled_log_reader_only_costs_lines_and_the_log_reports_the_gap() -> Result<()> {
    let env = TestEnv::new().await?;
    let (path, mut reader) = create_fifo(&env)?;
    let file = env.write("prismesh.yaml", "max-connections: 100\n")?;
    let apiservers = vec![
        env.start_apiserver(11).await?,
        env.start_apiserver(12).await?,
    ];
    let agent = env
        .agent()
        .endpoints(&[11, 12])
        .flag("--config", &file)
        .set_flag("--log-level", "debug")
        .after_shell(&format!("exec 2>{}", path.display()));
    let mut agent = agent.start_ready(&[11, 12]).await?;
    // Each reload logs some lines, until the pipe and the agent's queue are full.
    std::fs::write(
        &file,
        "max-connections: 200\napiservers: [\"10.0.0.1:6443\"]\n",
    )?;
    // Signals merge while the agent waits for the CPU, so count its reloads, and not the time.
    let (mut reloads, mut progressed) = (0.0, Instant::now());
    while agent.metric("prismesh_log_lines_dropped_total").await? == 0.0 {
        let count = agent.metric("prismesh_reload_failures_total").await?;
        if count > reloads {
            (reloads, progressed) = (count, Instant::now());
        }
        ensure!(reloads < 5_000.0, "no line is dropped");
        ensure!(progressed.elapsed() < TIMEOUT, "the agent does not reload");
        for _ in 0..100 {
            agent.process.signal(Signal::HUP)?;
            sleep(millis(3)).await;
        }
    }
    env.check_serves(&agent).await?;
    ensure!(admin_page(agent.admin, "/healthz").await? == "ok\n");
    check_drops_are_counted(&agent).await?;
    let reading = std::thread::spawn(move || -> std::io::Result<bool> {
        let (mut log, mut buffer) = (Vec::new(), [0; 1 << 16]);
        for _ in 0..10_000 {
            let length = reader.read(&mut buffer)?;
            log.extend_from_slice(&buffer[..length]);
            if String::from_utf8_lossy(&log).contains("log lines were dropped") {
                // Keep the pipe open without reading it, so that it fills up again.
                std::mem::forget(reader);
                return Ok(true);
            }
        }
        Ok(false)
    });
    wait_until("the log reports the gap", TIMEOUT, async || {
        reading.is_finished()
    })
    .await?;
    ensure!(
        reading.join().expect("no panic")?,
        "the log does not report the gap"
    );
    sleep(millis(500)).await;
    check_unaffected(&env, agent, apiservers).await
}

#[tokio::test]
async fn a_failed_start_has_its_exit_code_even_without_a_log() -> Result<()> {
    let env = TestEnv::new().await?;
    for (number, redirect) in ["exec 2>/dev/full", "exec 2>&-", "exec 2</dev/null"]
        .into_iter()
        .enumerate()
    {
        for (flag, value, code) in [
            ("--max-connections", "none", 2),
            ("--listen", "192.0.2.1:7445,", 2),
        ] {
            let agent = env
                .agent()
                .name(format!("fails-{number}-{}", &flag[2..]))
                .flag(flag, value)
                .after_shell(redirect);
            agent.check_exits_with(code).await.context(redirect)?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn lines_for_the_journal_have_a_priority_and_no_time() -> Result<()> {
    let env = TestEnv::new().await?;
    let journal = "export JOURNAL_STREAM=$(stat -L -c %d:%i /proc/$$/fd/2)";
    for (number, (shell, format, start)) in [
        (journal, "human", "<3>ERROR "),
        (journal, "json", r#"<3>{"level":"ERROR""#),
        // `JOURNAL_STREAM` does not match the agent's standard error. The agent therefore logs as
        // usual, and the line begins with the year.
        ("export JOURNAL_STREAM=1:1", "human", "2"),
    ]
    .into_iter()
    .enumerate()
    {
        let agent = env
            .agent()
            .node(&format!("agent-{number}"), 31 + u8::try_from(number)?);
        let agent = agent.after_shell(shell).set_flag("--log-format", format);
        let agent = agent.endpoint(11).spawn()?;
        let line = agent.wait_for_log(&["ERROR"], START_TIMEOUT).await?;
        ensure!(line.starts_with(start), "{line}");
    }
    let wrong = env
        .agent()
        .after_shell(journal)
        .flag("--max-connections", "none");
    let log = wrong.check_exits_with(2).await?;
    ensure!(log.starts_with("<3>prismesh: "), "{log}");
    Ok(())
}

#[tokio::test]
async fn a_value_cannot_forge_a_line_or_control_the_terminal() -> Result<()> {
    let env = TestEnv::new().await?;
    let state = "/proc/a\nFORGED \x1b[31m";
    env.create_keyring()?;
    let agent = env
        .agent()
        .gossip(env.keyring())
        .set_flag("--state-dir", state)
        .start()
        .await?;
    agent.wait_for_log(&["/proc/a"], TIMEOUT).await?;
    let log = agent.log();
    ensure!(!log.contains("\nFORGED") && !log.contains('\x1b'), "{log}");
    Ok(())
}

//! What `doctor` finds out from the node itself: about kubelet's process, the pods and the systemd
//! unit. Each test mounts empty directories over `/var/lib` and `/var/log`, to hide the machine's
//! own files.

use std::fs;
use std::path::Path;

use lab::netns;
use lab::process::command;

use super::doctor::{checks, expect as expect_check};
use crate::support::*;

async fn start() -> Result<(TestEnv, Vec<Process>, Agent)> {
    for directory in ["/var/lib", "/var/log"] {
        netns::run(&format!("mount -t tmpfs none {directory}"))?;
    }
    TestEnv::start(&[11]).await
}

fn write(path: &str, text: &str) -> Result<()> {
    fs::create_dir_all(Path::new(path).parent().context("a directory")?)?;
    Ok(fs::write(path, text)?)
}

/// Writes a kubeconfig, and returns its path.
fn kubeconfig(env: &TestEnv, server: impl std::fmt::Display, name: &str) -> Result<String> {
    let cluster = format!("server: 'https://{server}', tls-server-name: '{name}'");
    let text = format!("clusters: [{{name: a, cluster: {{{cluster}}}}}]");
    Ok(env.write("kubeconfig", text)?.display().to_string())
}

/// The files that kubelet makes for a pod with a ConfigMap volume named `kube-proxy`.
fn add_pod(namespace: &str, uid: &str, kubeconfig: &str) -> Result<()> {
    fs::create_dir_all(format!("/var/log/pods/{namespace}_kube-proxy-abcde_{uid}"))?;
    let volume = format!("/var/lib/kubelet/pods/{uid}/volumes/kubernetes.io~configmap/kube-proxy");
    write(&format!("{volume}/kubeconfig.conf"), kubeconfig)
}

/// Starts a program named kubelet, which only has these arguments and variables.
async fn kubelet(env: &TestEnv, file: &str, variables: &[(&str, &str)]) -> Result<Process> {
    let program = env.path("kubelet");
    lab::process::output(command("install").arg("/bin/sh").arg(&program))?;
    let mut kubelet = command(program);
    let script = "echo started; kill -STOP $$; :";
    kubelet.args(["-c", script, "--kubeconfig", file]);
    kubelet.env_clear().envs(variables.iter().copied());
    let kubelet = Process::start(&format!("kubelet-{}", variables.len()), env.dir(), kubelet)?;
    wait_until("kubelet runs", TIMEOUT, async || {
        kubelet.output().contains("started")
    })
    .await?;
    Ok(kubelet)
}

#[test]
fn on_a_new_node_the_commands_suggest_enable() -> Result<()> {
    in_namespace(async {
        for directory in ["/var/lib", "/etc"] {
            netns::run(&format!("mount -t tmpfs none {directory}"))?;
        }
        for command in ["status", "doctor"] {
            let (succeeded, text) = run_prismesh(&[command])?;
            ensure!(!succeeded && text.contains("`prismesh enable`"), "{text}");
        }
        let other = "/etc/prismesh/new.yaml";
        for (file, arguments) in [
            (other, &["config", "check", "--config", other][..]),
            ("/etc/prismesh/config.yaml", &["config", "check"]),
        ] {
            write(file, "allow-cidrs: [10.0.0.0/24]")?;
            let (succeeded, text) = run_prismesh(arguments)?;
            ensure!(!succeeded && text.contains("--dry-run"), "{text}");
        }
        write("/etc/prismesh/config.yaml", "cluster: a")?;
        let (succeeded, text) = run_prismesh(&["status"])?;
        ensure!(
            !succeeded && text.contains("unprotected: ") && text.contains("restart"),
            "{text}"
        );
        Ok(())
    })
}

#[test]
fn the_pod_of_a_tenant_is_no_input() -> Result<()> {
    in_namespace(async {
        let (env, _apiservers, agent) = start().await?;
        let original = fs::read_to_string(kubeconfig(&env, agent.proxy, "kubernetes")?)?;
        add_pod("kube-system", "genuine", &original)?;
        let hostile = "clusters: [{name: a, cluster: {server: 'https://192.0.2.66'}}]\n\
                       users: [{name: a, user: {exec: {command: evil}}}]";
        add_pod("tenant", "hostile", hostile)?;
        for file in [
            "containers/prismesh/a",
            "volumes/kubernetes.io~projected/config/a",
        ] {
            write(&format!("/var/lib/kubelet/pods/hostile/{file}"), "")?;
        }
        let genuine = agent.proxy.to_string();
        expect_check(&checks(&env.agent())?, "kube-proxy", "success", &genuine)
    })
}

#[test]
fn kube_proxy_is_found_although_kubelet_keeps_its_logs_elsewhere() -> Result<()> {
    in_namespace(async {
        let (env, _apiservers, agent) = start().await?;
        let original = fs::read_to_string(kubeconfig(&env, agent.proxy, "kubernetes")?)?;
        add_pod("kube-system", "genuine", &original)?;
        fs::rename("/var/log/pods", "/var/log/other")?;
        write("/var/lib/kubelet/config.yaml", "podLogsDir: /var/log/other")?;
        let genuine = agent.proxy.to_string();
        expect_check(&checks(&env.agent())?, "kube-proxy", "success", &genuine)
    })
}

#[test]
fn the_file_of_kubelet_is_the_one_that_its_process_names() -> Result<()> {
    in_namespace(async {
        let (env, _apiservers, agent) = start().await?;
        let path = kubeconfig(&env, agent.proxy, "other.test")?;
        let _kubelet = kubelet(&env, &path, &[]).await?;
        expect_check(&checks(&env.agent())?, "kubelet", "error", "would reject")?;
        kubeconfig(&env, agent.proxy, "kubernetes")?;
        expect_check(&checks(&env.agent())?, "kubelet", "success", "")
    })
}

#[test]
fn a_kubelet_that_would_go_to_an_http_proxy_is_found() -> Result<()> {
    in_namespace(async {
        let (env, _apiservers, agent) = start().await?;
        let hosts = env.write(
            "hosts",
            format!("{} kubernetes.default\n", agent.proxy.ip()),
        )?;
        netns::run(&format!("mount --bind {} /etc/hosts", hosts.display()))?;
        let by_name = format!("kubernetes.default:{}", agent.proxy.port());
        let path = kubeconfig(&env, by_name, "")?;
        let proxy = ("HTTPS_PROXY", "http://proxy:3128");
        let exempt = kubelet(&env, &path, &[proxy, ("no_proxy", "a, .default")]).await?;
        expect_check(&checks(&env.agent())?, "kubelet", "success", "")?;
        drop(exempt);
        let _kubelet = kubelet(&env, &path, &[proxy]).await?;
        expect_check(&checks(&env.agent())?, "kubelet", "error", "NO_PROXY")?;
        // kubelet does not use `HTTPS_PROXY` for a loopback address, so `NO_PROXY` is not needed.
        kubeconfig(&env, agent.proxy, "kubernetes")?;
        expect_check(&checks(&env.agent())?, "kubelet", "success", "")
    })
}

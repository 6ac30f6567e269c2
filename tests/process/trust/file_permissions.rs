//! Owners and modes of keyrings and of the state directory, with a service that has a user of its
//! own. These tests need root, because they give files to other users.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, lchown, symlink};
use std::path::{Path, PathBuf};
use std::process::Output;

use lab::process::{command, output};
use tempfile::TempDir;

use crate::support::*;

const ROOT: u32 = 0;
/// The user of the service, and another one. No account has these numbers.
const USER: u32 = 64_990;
const OTHER: u32 = 64_991;

/// Owner, group and mode of a file.
type Access = (u32, u32, u32);

/// A directory that every user may enter, with a copy of the program.
pub(crate) struct SharedDir {
    dir: TempDir,
}

impl SharedDir {
    pub(crate) fn create() -> Result<SharedDir> {
        let dir = tempfile::Builder::new()
            .prefix("prismesh-user-")
            .permissions(fs::Permissions::from_mode(0o755))
            .tempdir()?;
        // Let `install` make the copy. If this process wrote it, a child that another test forks
        // meanwhile could inherit the open file, and running the copy would fail with "Text file
        // busy".
        output(
            command("install")
                .args(["-m", "755"])
                .arg(lab::programs::prismesh()?)
                .arg(dir.path().join("prismesh")),
        )?;
        Ok(SharedDir { dir })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn program(&self) -> PathBuf {
        self.path("prismesh")
    }

    fn create_keyring(&self, name: &str, access: Access) -> Result<PathBuf> {
        let path = self.path(name);
        generate_keyring(&path)?;
        set_access(&path, access)?;
        Ok(path)
    }

    /// Runs a subcommand of prismesh as a user.
    pub(crate) fn run_as(&self, user: u32, args: &[&str]) -> Result<Output> {
        let id = user.to_string();
        Ok(command("setpriv")
            .args(["--reuid", &id, "--regid", &id, "--clear-groups"])
            .arg(self.program())
            .args(args)
            .output()?)
    }

    /// Whether `config check` accepts a keyring and a state directory, and its errors.
    fn check_config(&self, user: u32, keyring: &Path, state: &Path) -> Result<(bool, String)> {
        let (keyring, state) = (keyring.display().to_string(), state.display().to_string());
        let args = [
            "config",
            "check",
            "--cluster",
            "c",
            "--node",
            "n",
            "--keyring",
            &keyring,
            "--state-dir",
            &state,
        ];
        let output = self.run_as(user, &args)?;
        let errors = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(
            matches!(output.status.code(), Some(0 | 2)),
            "{}: {errors}",
            output.status
        );
        Ok((output.status.success(), errors))
    }
}

fn generate_keyring(file: &Path) -> Result<()> {
    output(
        command(lab::programs::prismesh()?)
            .args(["key", "generate"])
            .arg(file),
    )
    .map(drop)
}

fn set_access(path: &Path, (owner, group, mode): Access) -> Result<()> {
    lchown(path, Some(owner), Some(group))?;
    if !path.is_symlink() {
        fs::set_permissions(path, fs::Permissions::from_mode(mode))?;
    }
    Ok(())
}

fn access(path: &Path) -> Result<Access> {
    let metadata = fs::metadata(path)?;
    Ok((metadata.uid(), metadata.gid(), metadata.mode() & 0o7777))
}

#[test]
fn a_keyring_that_others_own_or_can_open_is_rejected() -> Result<()> {
    if Need::Root.is_missing() {
        return Ok(());
    }
    let shared = SharedDir::create()?;
    let state = shared.path("no-state-yet");
    let cases = [
        (USER, (USER, USER, 0o600), true),
        (USER, (USER, USER, 0o400), true),
        (USER, (ROOT, USER, 0o640), true),
        (USER, (ROOT, USER, 0o440), true),
        (ROOT, (ROOT, ROOT, 0o600), true),
        (ROOT, (ROOT, USER, 0o640), true),
        (USER, (OTHER, USER, 0o640), false),
        (USER, (USER, USER, 0o640), false),
        (USER, (USER, USER, 0o620), false),
        (USER, (USER, USER, 0o604), false),
        (USER, (ROOT, USER, 0o660), false),
        (USER, (ROOT, USER, 0o644), false),
        (USER, (ROOT, ROOT, 0o444), false),
        (ROOT, (USER, USER, 0o600), false),
        (ROOT, (OTHER, OTHER, 0o400), false),
    ];
    for (number, (user, access, expected)) in cases.into_iter().enumerate() {
        let keyring = shared.create_keyring(&format!("keyring-{number}"), access)?;
        let (accepted, errors) = shared.check_config(user, &keyring, &state)?;
        ensure!(
            accepted == expected,
            "user {user}, keyring {access:?}: {errors}"
        );
        ensure!(
            expected || errors.contains(&keyring.display().to_string()),
            "the error does not name the file: {errors}"
        );
    }
    Ok(())
}

#[test]
fn only_links_of_root_and_of_the_agents_user_lead_to_a_keyring() -> Result<()> {
    if Need::Root.is_missing() {
        return Ok(());
    }
    let shared = SharedDir::create()?;
    let state = shared.path("no-state-yet");
    let target = shared.create_keyring("target", (ROOT, USER, 0o440))?;
    for (owner, expected) in [(ROOT, true), (USER, true), (OTHER, false)] {
        let (link, dir) = (
            shared.path(&format!("link-{owner}")),
            shared.path(&format!("dir-{owner}")),
        );
        symlink(&target, &link)?;
        symlink(shared.dir.path(), &dir)?;
        for path in [&link, &dir] {
            lchown(path, Some(owner), Some(owner))?;
        }
        for path in [link, dir.join("target")] {
            let (accepted, errors) = shared.check_config(USER, &path, &state)?;
            ensure!(
                accepted == expected,
                "{} of user {owner}: {errors}",
                path.display()
            );
        }
    }
    Ok(())
}

#[test]
fn keyrings_in_secret_volumes_and_systemd_credentials_are_accepted() -> Result<()> {
    if Need::Root.is_missing() {
        return Ok(());
    }
    let shared = SharedDir::create()?;
    let state = shared.path("no-state-yet");
    // A Secret volume with fsGroup: a tmpfs of root, writable for all and sticky. `defaultMode`
    // sets the mode of the files.
    let (mount, version) = (
        shared.path("secret"),
        shared.path("secret/..2026_01_01_00_00_00.1"),
    );
    fs::create_dir_all(&version)?;
    for (mode, expected) in [(0o440, true), (0o640, true), (0o400, false), (0o644, false)] {
        let keyring = version.join("keyring");
        let _ = fs::remove_file(&keyring);
        generate_keyring(&keyring)?;
        set_access(&keyring, (ROOT, USER, mode))?;
        set_access(&version, (ROOT, USER, 0o2755))?;
        set_access(&mount, (ROOT, USER, 0o3777))?;
        let _ = symlink("..2026_01_01_00_00_00.1", mount.join("..data"));
        let _ = symlink("..data/keyring", mount.join("keyring"));
        let (accepted, errors) = shared.check_config(USER, &mount.join("keyring"), &state)?;
        ensure!(
            accepted == expected,
            "a Secret with mode {mode:o}: {errors}"
        );
    }
    // systemd's `LoadCredential=` provides one of two kinds of file: root's, with an ACL whose mask
    // appears as the group's mode, or one that the service's user owns.
    let credentials = shared.path("credentials");
    fs::create_dir(&credentials)?;
    for access in [(ROOT, USER, 0o440), (USER, USER, 0o400)] {
        set_access(&credentials, (ROOT, ROOT, 0o755))?;
        let _ = fs::remove_file(credentials.join("keyring"));
        let keyring = shared.create_keyring("credentials/keyring", access)?;
        set_access(&credentials, (access.0, access.1, 0o550))?;
        let (accepted, errors) = shared.check_config(USER, &keyring, &state)?;
        ensure!(accepted, "a credential {access:?}: {errors}");
    }
    Ok(())
}

/// Another user may have planted a symbolic link at a time when the directory was writable for that
/// user.
#[tokio::test]
async fn a_link_of_another_user_in_the_state_directory_is_not_followed() -> Result<()> {
    if Need::Root.is_missing() {
        return Ok(());
    }
    let shared = SharedDir::create()?;
    let env = TestEnv::new().await?;
    let (state, target) = (shared.path("state"), shared.path("target"));
    fs::create_dir(&state)?;
    fs::write(&target, "precious\n")?;
    let link = state.join("names");
    symlink(&target, &link)?;
    lchown(&link, Some(OTHER), Some(OTHER))?;
    let keyring = shared.create_keyring("keyring", (ROOT, ROOT, 0o600))?;
    let agent = env
        .agent()
        .set_flag("--state-dir", &state)
        .flag("--load-balancer", "localhost:1")
        .gossip(keyring)
        .start()
        .await?;
    agent
        .wait_for_metric("prismesh_state_write_failing", TIMEOUT, |failing| {
            failing == 1.0
        })
        .await?;
    agent.wait_for_note(&link.display().to_string()).await?;
    ensure!(fs::read(&target)? == b"precious\n");
    agent.check_no_panic().await
}

#[tokio::test]
async fn a_read_only_state_directory_is_reported_until_it_is_writable() -> Result<()> {
    if Need::Root.is_missing() {
        return Ok(());
    }
    let shared = SharedDir::create()?;
    let env = TestEnv::new().await?;
    let _apiserver = env.start_apiserver(11).await?;
    let state = shared.path("state");
    fs::create_dir(&state)?;
    let keyring = shared.create_keyring("keyring", (ROOT, USER, 0o640))?;
    let ca = shared.path("ca.crt");
    fs::copy(env.ca.cert_file(), &ca)?;
    fs::set_permissions(&ca, fs::Permissions::from_mode(0o644))?;
    let agent = env
        .agent()
        .endpoint(11)
        .set_flag("--ca", ca)
        .set_flag("--state-dir", &state)
        .flag("--load-balancer", "localhost:1")
        .gossip(keyring);
    let as_user = format!(r#"exec setpriv --reuid {USER} --regid {USER} --clear-groups "$0" "$@""#);
    let agent = agent
        .program(shared.program())
        .after_shell(&as_user)
        .start()
        .await?;
    agent
        .wait_for_metric("prismesh_state_write_failing", TIMEOUT, |failing| {
            failing == 1.0
        })
        .await?;
    let notes = agent.notes().await;
    ensure!(
        notes.contains(&state.display().to_string()) && notes.contains("Permission denied"),
        "{notes}"
    );
    env.check_serves(&agent).await?;
    chown(&state, Some(USER), Some(USER))?;
    agent
        .wait_for_metric("prismesh_state_write_failing", 2 * TIMEOUT, |failing| {
            failing == 0.0
        })
        .await?;
    ensure!(
        agent.has_no_note(&state.display().to_string()).await,
        "{}",
        agent.notes().await
    );
    agent.check_no_panic().await
}

#[test]
fn a_new_keyring_is_private_in_a_directory_that_all_can_enter() -> Result<()> {
    if Need::Root.is_missing() {
        return Ok(());
    }
    let shared = SharedDir::create()?;
    let path = shared.path("etc/prismesh/keyring");
    let output = shared.run_as(ROOT, &["key", "generate", &path.display().to_string()])?;
    ensure!(output.status.success(), "{output:?}");
    let directory = access(&shared.path("etc/prismesh"))?;
    ensure!(
        access(&path)? == (ROOT, ROOT, 0o600) && directory.2 == 0o755,
        "{directory:?}"
    );
    Ok(())
}

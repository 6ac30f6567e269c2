//! Tests of the command line: exit codes, error messages and output.

mod configuration;
mod keys;
mod status;

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Output, Stdio};

use tempfile::TempDir;

/// A directory with a signing keyring `k`, its verify-only keyring `r`, a CA `ca.pem` and a client
/// certificate, in which commands run.
struct Directory(TempDir);

impl Directory {
    fn new() -> Directory {
        let dir = Directory(tempfile::tempdir().unwrap());
        let made = rcgen::generate_simple_self_signed(["kubernetes".to_owned()]).unwrap();
        dir.write("ca.pem", &made.cert.pem());
        assert!(dir.run("key generate k").status.success());
        dir.write("r", &out(&dir.run("key verify-only k")));
        fs::set_permissions(dir.path("r"), fs::Permissions::from_mode(0o600)).unwrap();
        dir
    }

    fn path(&self, name: &str) -> std::path::PathBuf {
        self.0.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).unwrap();
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_prismesh"));
        command
            .args(line.split_whitespace())
            .env_clear()
            .current_dir(self.0.path())
            .stdin(Stdio::null());
        command
    }

    fn run(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    /// Runs a command that must fail with exit code 2, and returns its error message.
    fn rejected(&self, line: &str) -> String {
        error_line(&self.run(line), 2)
    }
}

fn out(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).unwrap()
}

fn error_line(output: &Output, code: i32) -> String {
    let text = String::from_utf8(output.stderr.clone()).unwrap();
    assert_eq!(output.status.code(), Some(code), "{text}");
    assert_eq!(text.lines().count(), 1, "{text}");
    text.strip_prefix("prismesh: ")
        .expect("the message starts with the program's name")
        .trim_end()
        .to_owned()
}

#[test]
fn an_unknown_flag_or_command_exits_2() {
    let dir = Directory::new();
    for line in [
        "run --bogus",
        "bogus",
        "",
        "run --cluster a --cluster b",
        "completions tcsh",
        "key list",
    ] {
        assert_eq!(dir.run(line).status.code(), Some(2), "{line}");
    }
}

/// Answers one request with this body, in the background, as an agent's admin port would.
fn admin(status: &'static str, body: &'static str) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        // Close the listener before answering, so that a second request is refused even if this
        // thread is slow to end.
        drop(listener);
        let mut request = [0; 1024];
        let read = stream.read(&mut request).unwrap();
        assert!(request[..read].starts_with(b"GET /status HTTP/1.1\r\n"));
        let head = format!(
            "HTTP/1.1 {status}\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n",
            body.len()
        );
        stream.write_all((head + body).as_bytes()).unwrap();
    });
    addr
}

#[test]
fn a_closed_pipe_is_not_an_error() {
    let dir = Directory::new();
    for line in [
        "completions bash",
        "--help",
        "run --help",
        "--version",
        "config check --cluster a --keyring r --ca ca.pem",
    ] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let output = dir.command(line).stdout(writer).output().unwrap();
        assert!(
            output.status.success() && output.stderr.is_empty(),
            "{line}: {output:?}"
        );
    }
}

#[test]
fn completions_contain_commands_and_settings() {
    let dir = Directory::new();
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let script = out(&dir.run(&format!("completions {shell}")));
        assert!(
            script.contains("gossip-listen") && script.contains("rotate"),
            "{shell}"
        );
    }
}

#[test]
fn each_manual_page_has_files_and_valid_examples() {
    let dir = Directory::new();
    fs::create_dir(dir.path("man")).unwrap();
    assert!(dir.run("man man").status.success());
    let mut commands = std::collections::BTreeSet::new();
    for page in fs::read_dir(dir.path("man")).unwrap() {
        let path = page.unwrap().path();
        let text = fs::read_to_string(&path).unwrap();
        let (_, examples) = text
            .split_once(".SH EXAMPLES")
            .expect("add examples to docs/deploy/man");
        assert!(examples.contains(".SH FILES"), "{}", path.display());
        let examples = examples.replace("\\-", "-").replace("\\e\n", "");
        let lines = examples
            .lines()
            .filter_map(|line| line.strip_prefix("prismesh "));
        commands.extend(lines.map(|line| line.split(['|', '>']).next().unwrap().to_owned()));
    }
    for command in commands {
        assert!(
            dir.run(&format!("{command} --help")).status.success(),
            "{command}"
        );
    }
    assert!(dir.path("man/prismesh-config.5").exists());
}

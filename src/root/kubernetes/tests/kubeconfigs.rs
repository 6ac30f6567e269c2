//! Kubeconfigs as people save them. If the variable `KUBECTL` names that program, it gets the same
//! files, and must send the same requests.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::{env, fs};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use proptest::prelude::*;
use serde_json::json;
use tempfile::TempDir;

use super::server::{Pki, Server};
use crate::root::kubernetes::{Client, Kubeconfig, explain, fuzz};

/// Words in capitals stand for values: see [`Site::new`].
const CLEAN: &str = "apiVersion: v1
kind: Config
clusters:
- name: local
  cluster:
    server: https://ADDRESS
    certificate-authority-data: CA64
users:
- name: kubelet
  user:
    client-certificate-data: CERT64
    client-key-data: KEY64
contexts:
- name: default
  context:
    cluster: local
    user: kubelet
current-context: default
";
const CA: &str = "certificate-authority-data: CA64";
const USER: &str = "client-certificate-data: CERT64\n    client-key-data: KEY64";
const WITH_CERTIFICATE: &str = "/version certificate";
const WITH_TOKEN: &str = "/version Bearer SECRET";

/// Replacements in [`CLEAN`] that change nothing.
#[rustfmt::skip]
const HARMLESS: &[(&str, &str)] = &[
    ("\n", "\n"),
    ("\n", "\r\n"),
    ("\n", "\r"),
    ("\n", " \n"),
    ("\n", "\t\n"),
    ("\n", " # é\n\n"),
    ("server: ", "server:\t"),
    ("apiVersion: v1\nkind: Config\n", ""),
    ("apiVersion", "\u{feff}apiVersion"),
    ("apiVersion", "%YAML 1.1\n---\napiVersion"),
    ("current-context: default\n", "current-context: default"),
    ("current-context: default\n", "current-context: default\n...\n"),
    ("current-context: default\n", "current-context: default\n---\n[unfinished"),
    ("kind: Config", "kind: Config\ncurrent-context: earlier"),
    ("kind: Config", "kind: Config\npreferences: {}\nextensions: null\nunknown: [1, {a: 1.5}]"),
    ("    server:", "    server: https://earlier\n    server:"),
    ("    server:", "    <<: {server: 'https://merged', proxy-url: ''}\n    server:"),
    ("    server:", "    tls-server-name: ''\n    proxy-url:\n    insecure-skip-tls-verify: no\n    server:"),
    ("    server:", "    disable-compression: True\n    tls-server-name: api.test\n    server:"),
    ("    server:", "    extensions:\n    - {name: info, extension: {last-update: 2024-01-01, n: 1}}\n    server:"),
    ("https://ADDRESS", "https://ADDRESS/"),
    ("https://ADDRESS", "'HTTPS://ADDRESS'"),
    ("https://ADDRESS", ">-\n      https://ADDRESS"),
    ("https://ADDRESS", "!!str https://ADDRESS"),
    ("local", "'2024'"),
    ("local", "2024-01-01"),
    ("local", "arn:aws:eks:x/é"),
    ("local", "''"),
    ("clusters:\n", "clusters:\n- {name: other, cluster: {server: 'other:1', certificate-authority: /missing}}\n- name: empty\n"),
    ("users:\n", "users:\n- {name: other, user: {client-key: /missing}}\n- {name: empty, user: null}\n"),
    ("contexts:\n", "contexts:\n- {name: other, context: {cluster: missing}}\n"),
    ("    user: kubelet", "    user: kubelet\n    namespace: ''"),
    ("- name: default\n  context:\n    cluster: local\n    user: kubelet\ncurrent-context: default\n", "- context: {cluster: local, user: kubelet}\n"),
    ("- name: default\n  context:\n    cluster: local\n    user: kubelet", "- name: default\n  context: {\n  cluster: local,\n  user: kubelet\n}"),
    ("CA64", "|\n      CA64"),
    ("CA64", "|-\n      CAWRAPPED"),
    ("CA64", "\"CA64\\n\""),
    ("KEY64", "|\n      KEY64"),
    (CA, "certificate-authority: pki/ca.crt"),
    (CA, "certificate-authority: DIRECTORY/pki/../pki/ca.crt\n    certificate-authority-data: \"\""),
    (CA, "certificate-authority: ''\n    certificate-authority-data: CA64"),
    (CA, "certificate-authority: pki/commented.crt"),
    (CA, "certificate-authority: pki/windows.crt"),
    (CA, "certificate-authority: pki/annotated.crt"),
    (CA, "certificate-authority: pki/spaced.crt"),
    (USER, "client-certificate: pki/client.pem\n    client-key: pki/client.pem\n    client-key-data: \"\"\n    client-certificate-data:"),
    (USER, "client-certificate-data: CERT64\n    client-key: pki/mislabelled.key"),
    (USER, "client-certificate: pki/truncated.pem\n    client-key-data: KEY64"),
    ("KEY64", "KEY64\n    exec: {apiVersion: client.authentication.k8s.io/v1beta1, command: /missing}"),
    ("KEY64", "KEY64\n    token: ''\n    username: ''\n    password: ''\n    exec: null\n    auth-provider: null\n    as-user-extra: {}"),
];

/// Other users, and the request that the server then gets.
#[rustfmt::skip]
const USERS: &[(&str, &str)] = &[
    ("token: SECRET", WITH_TOKEN),
    ("tokenFile: pki/token", WITH_TOKEN),
    ("tokenFile: pki/token\n    token: older", WITH_TOKEN),
    ("tokenFile: pki/missing\n    token: SECRET", WITH_TOKEN),
    ("token: SECRET\n    client-key: pki/client.pem", WITH_TOKEN),
    ("token: SECRET\n    as: admin\n    as-groups: [a, b]", "/version Bearer SECRET admin a b"),
    ("username: a\n    password: b", "/version Basic YTpi"),
    ("exec: {apiVersion: client.authentication.k8s.io/v1beta1, command: pki/login, args: [SECRET], env: null}", WITH_TOKEN),
    ("exec: {apiVersion: client.authentication.k8s.io/v1beta1, command: ./pki/login, args: null, env: [{name: T, value: SECRET}], provideClusterInfo: true, interactiveMode: Never}", WITH_TOKEN),
];

/// Replacements that kubectl rejects too, and the message.
#[rustfmt::skip]
const BROKEN: &[(&str, &str, &str)] = &[
    ("https://", "", "line 6: `server` is not https://"),
    ("https://", "http://", "line 6: `server` is not https://"),
    ("ADDRESS", "127.0.0.1:99999", "line 6: `server` is not https://"),
    ("    server: https://ADDRESS\n", "", "line 4: this cluster has no `server`"),
    ("    client-key-data", "\tclient-key-data", "line 12: not valid YAML"),
    ("KEY64", "[SECRET]", "line 12: a value has the wrong type"),
    ("KEY64", "*SECRET", "line 12: "),
    ("KEY64", "SECRET!", "line 12: the value is not base64"),
    ("KEY64", "CA64", "line 12: the client key is not PEM"),
    ("CERT64", "CA64", "line 12: the client key does not belong"),
    ("    client-key-data: KEY64\n", "", "line 11: the client certificate has no client-key"),
    ("client-key-data: KEY64", "client-key: SECRET", "line 12: the file that is named here cannot be read"),
    ("CA64", "KEY64", "line 7: the CA has no usable certificate"),
    (CA, "certificate-authority: pki/disabled.crt", "line 7: the CA has no usable certificate"),
    (CA, "certificate-authority: pki", "line 7: the file that is named here cannot be read: not a regular file"),
    ("current-context: default", "current-context: SECRET", "line 18: no context has this name"),
    ("current-context: default\n", "", "line 1: no context names a cluster"),
    ("cluster: local", "cluster: SECRET", "line 16: no cluster has this name"),
    (USER, "token: \"SECRET\\nmore\"", "line 11: the token is not one line"),
];

/// A server, and a directory with the files of its client.
struct Site {
    server: Server,
    directory: TempDir,
    values: Vec<(&'static str, String)>,
}

impl Site {
    async fn new() -> Site {
        let pki = Pki::new();
        let server = Server::start(&pki, &["127.0.0.1", "api.test"], false, |_| {
            (200, json!({}))
        })
        .await;
        let (certificate, key) = pki.issue(&["client"], false);
        let (ca, certificate, key) = (pki.ca(), certificate.pem(), key.serialize_pem());
        let old: String = Pki::new()
            .ca()
            .lines()
            .map(|line| format!("# {line}\n"))
            .collect();
        let login = r#"#!/bin/sh
            echo '{"apiVersion": "client.authentication.k8s.io/v1beta1", "kind": "ExecCredential", "status": {"token": "'$1$T'"}}'"#;
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("pki")).unwrap();
        for (name, content) in [
            ("ca.crt", ca.clone()),
            ("commented.crt", format!("{old}{ca}")),
            ("disabled.crt", format!("#{ca}")),
            ("windows.crt", ca.trim_end().replace('\n', "\r\n")),
            (
                "annotated.crt",
                format!("Bag Attributes\n  é\n{key}-----BEGIN CERTIFICATE-----\nAA\n{ca}end"),
            ),
            ("spaced.crt", ca.replace('\n', " \t\n")),
            (
                "client.pem",
                format!("# old\n{key}{certificate}").replace('\n', " \n"),
            ),
            (
                "truncated.pem",
                format!("-----BEGIN CERTIFICATE-----\nAAAA\n{certificate}"),
            ),
            ("mislabelled.key", key.replace("PRIVATE", "RSA PRIVATE")),
            ("token", "SECRET\r\n".to_owned()),
            ("login", login.to_owned()),
        ] {
            let path = directory.path().join("pki").join(name);
            fs::write(&path, content).unwrap();
            fs::set_permissions(path, fs::Permissions::from_mode(0o700)).unwrap();
        }
        let ca = BASE64_STANDARD.encode(ca);
        let lines: Vec<_> = ca
            .as_bytes()
            .chunks(76)
            .map(String::from_utf8_lossy)
            .collect();
        let values = vec![
            ("ADDRESS", server.address.to_string()),
            ("DIRECTORY", directory.path().display().to_string()),
            ("CAWRAPPED", lines.join("\n      ")),
            ("CERT64", BASE64_STANDARD.encode(certificate)),
            ("KEY64", BASE64_STANDARD.encode(key)),
            ("CA64", ca),
        ];
        Site {
            server,
            directory,
            values,
        }
    }

    fn fill(&self, pattern: &str) -> String {
        // Mark all words first, because base64 can contain one by chance.
        let words = self.values.iter();
        let marked = words.clone().fold(pattern.to_owned(), |text, (word, _)| {
            text.replace(word, &format!("${word}"))
        });
        words.fold(marked, |text, (word, value)| {
            text.replace(&format!("${word}"), value)
        })
    }

    /// Returns the request that the server gets from a client with this file, or the client's error.
    async fn request_with(&self, file: impl AsRef<[u8]>) -> Result<String, String> {
        let path = self.directory.path().join("kubeconfig");
        fs::write(&path, file).unwrap();
        let own = self
            .request(&path)
            .await
            .map_err(|error| format!("{error:#}"));
        if let Some(kubectl) = env::var_os("KUBECTL") {
            let mut kubectl = tokio::process::Command::new(kubectl);
            kubectl
                .args(["get", "--raw", "/version", "--kubeconfig"])
                .arg(&path);
            // Without a cluster, kubectl would try a default server.
            let output = kubectl
                .env("KUBERNETES_MASTER", "http://127.0.0.1:1")
                .output()
                .await
                .unwrap();
            let theirs = self
                .server
                .requests()
                .pop()
                .filter(|_| output.status.success());
            if theirs != own.clone().ok() {
                return Ok(format!(
                    "{own:?}, but kubectl: {theirs:?} {}",
                    String::from_utf8_lossy(&output.stderr)
                ));
            }
        }
        own
    }

    async fn request(&self, path: &Path) -> anyhow::Result<String> {
        let client = Client::new(&Kubeconfig::read(path)?, &[])?;
        let request = hyper::Request::get("/version").body(Vec::new())?;
        client.kube.request_text(request).await.map_err(explain)?;
        Ok(self.server.requests().concat())
    }
}

fn utf_16(text: &str, encode: fn(u16) -> [u8; 2]) -> Vec<u8> {
    format!("\u{feff}{text}")
        .encode_utf16()
        .flat_map(encode)
        .collect()
}

#[tokio::test]
async fn what_kubectl_accepts_has_the_same_meaning() {
    let site = Site::new().await;
    let changed = |old, new| site.fill(&CLEAN.replace(old, new)).into_bytes();
    let mut files = Vec::new();
    for (old, new) in HARMLESS {
        assert!(CLEAN.contains(old), "{old}");
        files.push((*new, changed(*old, *new), WITH_CERTIFICATE));
    }
    files.extend(
        USERS
            .iter()
            .map(|(user, request)| (*user, changed(USER, user), *request)),
    );
    let clean = site.fill(CLEAN);
    let json: serde_json::Value = serde_saphyr::from_str(&clean).unwrap();
    for (name, file) in [
        ("UTF-16LE", utf_16(&clean, u16::to_le_bytes)),
        ("UTF-16BE", utf_16(&clean, u16::to_be_bytes)),
        ("JSON", json.to_string().into()),
        (
            "JSON with tabs",
            format!("{json:#}").replace("  ", "\t").into(),
        ),
    ] {
        files.push((name, file, WITH_CERTIFICATE));
    }
    let mut wrong = Vec::new();
    for (name, file, expected) in files {
        let request = site.request_with(file).await;
        if request.as_deref() != Ok(expected) {
            wrong.push((name, request));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test]
async fn any_other_file_gets_its_line_and_cause_and_no_secret() {
    let site = Site::new().await;
    let mut files = vec![(
        [utf_16(&site.fill(CLEAN), u16::to_le_bytes), vec![b'\n']].concat(),
        "line 19: not UTF-16LE text",
    )];
    for (old, new, message) in BROKEN {
        files.push((site.fill(&CLEAN.replace(old, new)).into(), *message));
    }
    let mut wrong = Vec::new();
    for (file, message) in files {
        match site.request_with(file).await {
            Err(error)
                if error.contains(&format!("kubeconfig: {message}"))
                    && !error.contains("SECRET")
                    && !error.contains("LS0t") => {}
            other => wrong.push((message, other)),
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test]
async fn a_path_in_the_url_precedes_that_of_each_request() {
    let site = Site::new().await;
    let path = site.directory.path().join("kubeconfig");
    fs::write(
        &path,
        site.fill(&CLEAN.replace("ADDRESS", "ADDRESS/k8s/c-1")),
    )
    .unwrap();
    assert_eq!(
        site.request(&path).await.unwrap(),
        "/k8s/c-1/version certificate"
    );
}

/// Sends two requests with each of two clients, whose program gives this `status`. Returns the last request,
/// and what the program was told in each of its runs.
async fn runs_of_program(site: &Site, status: &serde_json::Value) -> (String, Vec<String>) {
    let [path, log] = ["kubeconfig", "runs"].map(|name| site.directory.path().join(name));
    let script = r#"echo "$KUBERNETES_EXEC_INFO" >>"$0"; printf %s "$1""#;
    let output = json!({"status": status}).to_string();
    let exec = json!({"command": "sh", "args": ["-c", script, log, output]});
    let file = site.fill(&CLEAN.replace(USER, "PROGRAM"));
    fs::write(&path, file.replace("PROGRAM", &format!("exec: {exec}"))).unwrap();
    fs::write(&log, "").unwrap();
    let kubeconfig = Kubeconfig::read_attended(&path).unwrap();
    for _ in 0..2 {
        let client = Client::new(&kubeconfig, &[]).unwrap();
        for _ in 0..2 {
            let request = hyper::Request::get("/version").body(Vec::new()).unwrap();
            client.kube.request_text(request).await.unwrap();
        }
    }
    let runs = fs::read_to_string(log).unwrap();
    let last = site.server.requests().pop().unwrap();
    (last, runs.lines().map(str::to_owned).collect())
}

#[tokio::test]
async fn a_program_runs_once_until_its_credentials_expire() {
    let site = Site::new().await;
    let pem = fs::read_to_string(site.directory.path().join("pki/client.pem")).unwrap();
    let until = |year: u32| json!({"token": "SECRET", "expirationTimestamp": format!("{year}-01-01T00:00:00Z")});
    let certificate = json!({"clientCertificateData": pem, "clientKeyData": pem});
    let both = json!({"clientCertificateData": pem, "clientKeyData": pem, "token": "SECRET"});
    let has_terminal = std::io::IsTerminal::is_terminal(&std::io::stdin());
    for (status, request, count) in [
        (json!({"token": "SECRET"}), WITH_TOKEN, 1),
        (until(2100), WITH_TOKEN, 1),
        (until(2000), WITH_TOKEN, 6),
        (certificate, WITH_CERTIFICATE, 1),
        (both, "/version certificate Bearer SECRET", 1),
    ] {
        let (last, runs) = runs_of_program(&site, &status).await;
        assert_eq!((last.as_str(), runs.len()), (request, count), "{status}");
        assert!(runs[0].contains(&format!(r#""interactive":{has_terminal}"#)));
    }
}

#[test]
fn only_a_regular_file_of_limited_size_is_read() {
    let directory = tempfile::tempdir().unwrap();
    let [fifo, large] = ["fifo", "large"].map(|name| directory.path().join(name));
    nix::unistd::mkfifo(&fifo, nix::sys::stat::Mode::S_IRWXU).unwrap();
    fs::write(&large, vec![b'\n'; (1 << 20) + 1]).unwrap();
    for (path, cause) in [
        (Path::new("/dev/zero"), "not a regular"),
        (&fifo, "not a regular"),
        (&large, "more than 1048576"),
    ] {
        let error = format!("{:#}", Kubeconfig::read(path).err().unwrap());
        assert!(error.contains(cause), "{error}");
    }
}

proptest! {
    #![proptest_config(crate::proptest_config())]

    #[test]
    fn no_damage_makes_the_reader_panic(
        edits in proptest::collection::vec((0..CLEAN.len(), 0..20_usize, r"[-\[\]{}&*!|>'%@#:<?, \t\n\\a0é]{0,6}"), 1..6),
        is_utf_16: bool,
        end in proptest::collection::vec(any::<u8>(), 0..3),
    ) {
        let mut file = Vec::from(CLEAN);
        for (at, length, text) in edits {
            file.splice(at.min(file.len())..(at + length).min(file.len()), text.bytes());
        }
        if is_utf_16 {
            file = utf_16(&String::from_utf8_lossy(&file), u16::to_le_bytes);
        }
        // The placeholders are no certificates, so each file has an error.
        let error = fuzz(&[file, end].concat()).unwrap();
        prop_assert!(error.starts_with("line "), "{}", error);
    }
}

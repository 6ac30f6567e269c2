//! Rules of the repository that neither the compiler nor clippy can check: which module may import
//! which, and that the documentation names only what exists. Each finding names a file and a line,
//! and says what to do.

mod circles;
mod markdown;
mod rust;

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::path::Path;
use std::process::Command;

use markdown::pages;
use rust::SOURCES;

/// Names that only some files may use. Tests may use them everywhere.
struct Reserved {
    names: &'static [&'static str],
    /// The folder in which the rule applies.
    folder: &'static str,
    /// The files and folders inside `folder` that may still use the names.
    except: &'static [&'static str],
    advice: &'static str,
}

const IMPURE: &[&str] = &[
    "tokio", "tracing", "rand", "HashMap", "HashSet", "env", "thread",
];

const RESERVED: [Reserved; 9] = [
    Reserved {
        names: IMPURE,
        folder: "src/protection/",
        except: &[],
        advice: "these rules are deterministic; pass the value in, or use a sorted collection",
    },
    Reserved {
        names: IMPURE,
        folder: "src/engine/",
        except: &[],
        advice: "the engine is deterministic; pass the value in an event, or use a sorted collection",
    },
    Reserved {
        names: &["tokio::net", "TcpStream", "UdpSocket"],
        folder: "src/",
        except: &[
            "src/world/real/",
            // Implements `Resolver`, one of the traits in src/world/mod.rs.
            "src/names/resolver/",
            // Splices only between streams that are real sockets.
            "src/proxy/forward/pipes.rs",
            // Connects to the admin port of a running agent.
            "src/report/",
            "src/root/",
            // These two take over inherited sockets.
            "src/agent/process/service_manager.rs",
            "src/agent/process/sockets.rs",
        ],
        advice: "use the traits in src/world/mod.rs, so that simulations can replace the network",
    },
    Reserved {
        names: &["std::fs", "tokio::fs"],
        folder: "src/",
        except: &[
            "src/world/real/",
            "src/names/resolver/",
            "src/cli/",
            "src/report/",
            "src/root/",
            // The handover uses only a file in memory, which it passes between two real processes.
            "src/agent/process/handover.rs",
        ],
        advice: "use the traits in src/world/mod.rs, so that simulations can replace the files",
    },
    Reserved {
        names: &["chitchat"],
        folder: "src/",
        except: &["src/gossip/"],
        advice: "only src/gossip may depend on this library",
    },
    Reserved {
        names: &["kube", "k8s_openapi"],
        folder: "src/",
        except: &["src/root/"],
        advice: "only src/root has credentials for the Kubernetes API",
    },
    Reserved {
        names: &["bincode"],
        folder: "src/",
        except: &["src/gossip/message.rs"],
        advice: "this library is unmaintained; use src/gossip/message.rs, so that it can be replaced there",
    },
    Reserved {
        names: &["prismesh"],
        folder: "simulations/src/sim/judge/",
        except: &[],
        advice: "the judge sees only the modelled world and its clients",
    },
    Reserved {
        names: &["engine::policy"],
        folder: "simulations/",
        // Models of the prober and of the kernel. The real ones are configured with the same
        // values.
        except: &[
            "simulations/src/sim/model/programs/prober.rs",
            "simulations/src/sim/model/world/tcp/mod.rs",
        ],
        advice: "a simulation that reads the agent's constants cannot find a wrong one; write the expected value",
    },
];

#[test]
fn modules_import_only_what_the_architecture_page_allows() {
    let page = fs::read_to_string("docs/design/ARCHITECTURE.md").unwrap();
    let mut table: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for row in page.lines().filter(|line| line.starts_with("| `src/")) {
        let [_, module, _, imports, _] = row.split('|').collect::<Vec<_>>()[..] else {
            continue;
        };
        let module = module
            .trim()
            .trim_matches('`')
            .trim_start_matches("src/")
            .trim_end_matches(".rs");
        let imports = imports.split('`').skip(1).step_by(2).collect();
        table.insert(module, imports);
    }
    let mut findings = Vec::new();
    for source in SOURCES
        .iter()
        .filter(|source| !matches!(source.path.as_str(), "src/lib.rs" | "src/main.rs"))
    {
        let Some(module) = source
            .path
            .strip_prefix("src/")
            .and_then(|path| path.split(['/', '.']).next())
        else {
            continue;
        };
        let Some(allowed) = table.get(module) else {
            findings.push(format!(
                "{}:1: add `src/{module}` to the table of modules in docs/design/ARCHITECTURE.md",
                source.path
            ));
            continue;
        };
        let is_forbidden = |import: &str| {
            import != module && table.contains_key(import) && !allowed.contains(&import)
        };
        for (line, import) in source
            .imports("crate::")
            .filter(|(_, import)| is_forbidden(import))
        {
            let advice =
                "move the code, or change the table of modules in docs/design/ARCHITECTURE.md";
            findings.push(format!(
                "{}:{line}: `{module}` may not import `{import}`; {advice}",
                source.path
            ));
        }
    }
    assert_none(&findings);
}

#[test]
fn no_files_import_each_other_in_a_circle() {
    let findings = circles::find(&SOURCES);
    assert!(
        findings.is_empty(),
        "move what these files share into a file that imports none of them:\n{}",
        findings.join("\n")
    );
}

#[test]
fn modules_of_the_simulator_import_only_those_above_them() {
    let text = fs::read_to_string("simulations/src/sim/mod.rs").unwrap();
    let rows = text
        .lines()
        .filter_map(|line| line.strip_prefix("//! |")?.split('|').next());
    let order: Vec<&str> = rows
        .flat_map(|modules| modules.split('`').skip(1).step_by(2))
        .collect();
    let place = |module: &str| order.iter().position(|listed| *listed == module);
    let mut findings = Vec::new();
    for source in SOURCES.iter() {
        let Some(path) = source.path.strip_prefix("simulations/src/sim/") else {
            continue;
        };
        let module = path.split(['/', '.']).next().unwrap_or_default();
        for (line, import) in source
            .imports("crate::sim::")
            .filter(|(_, import)| place(import) > place(module))
        {
            let advice = "move the code, or change the table in simulations/src/sim/mod.rs";
            findings.push(format!(
                "{}:{line}: `{module}` may not import `{import}`; {advice}",
                source.path
            ));
        }
    }
    assert_none(&findings);
}

#[test]
fn reserved_names_are_used_only_where_they_are_allowed() {
    let mut findings = Vec::new();
    for Reserved {
        names,
        folder,
        except,
        advice,
    } in &RESERVED
    {
        let is_bound = |path: &str| {
            path.starts_with(folder) && !except.iter().any(|except| path.starts_with(except))
        };
        for source in SOURCES.iter().filter(|source| is_bound(&source.path)) {
            let ends_with = |path: &str, name: &str| {
                path.strip_suffix(name)
                    .is_some_and(|start| start.is_empty() || start.ends_with("::"))
            };
            for name in source
                .names()
                .filter(|name| names.iter().any(|reserved| ends_with(&name.path, reserved)))
            {
                findings.push(format!(
                    "{}:{}: `{}`: {advice}",
                    source.path, name.line, name.path
                ));
            }
        }
    }
    assert_none(&findings);
}

#[test]
fn tests_in_virtual_time_have_a_seed() {
    let mut findings = Vec::new();
    for source in SOURCES
        .iter()
        .filter(|source| source.path.starts_with("src/"))
    {
        let lines = source.text.lines().zip(1..);
        for (_, line) in lines.filter(|(text, _)| text.contains("start_paused")) {
            findings.push(format!(
                "{}:{line}: this test can pass by chance; use `#[tokio::test(crate = \"lab::virtual_time\")]`",
                source.path
            ));
        }
    }
    assert_none(&findings);
}

#[test]
fn links_in_the_documentation_lead_to_pages_and_headings() {
    let pages = pages();
    let root = fs::canonicalize(".").unwrap();
    let mut findings = Vec::new();
    let mut linked = HashSet::new();
    for page in &pages {
        for (line, link) in &page.links {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let source = Path::new(&page.path);
            let target = if file.is_empty() {
                source.to_owned()
            } else {
                source.with_file_name(file)
            };
            let target = fs::canonicalize(target).unwrap_or_default();
            let Ok(target) = target.strip_prefix(&root) else {
                findings.push(format!(
                    "{}:{line}: {link} does not exist in this repository",
                    page.path
                ));
                continue;
            };
            let target = pages.iter().find(|page| Path::new(&page.path) == target);
            if !anchor.is_empty()
                && !target
                    .is_some_and(|target| target.anchors.iter().any(|heading| heading == anchor))
            {
                findings.push(format!(
                    "{}:{line}: {link}: there is no such heading",
                    page.path
                ));
            }
            linked.extend(
                target
                    .map(|target| &target.path)
                    .filter(|target| **target != page.path),
            );
        }
    }
    let unlinked = pages
        .iter()
        .filter(|page| page.path != "README.md" && !linked.contains(&page.path));
    findings.extend(unlinked.map(|page| {
        format!(
            "{}:1: no other page links to this page; add a link",
            page.path
        )
    }));
    assert_none(&findings);
}

#[test]
fn paths_in_the_documentation_and_in_comments_exist() {
    const FOLDERS: [&str; 6] = [
        "src/",
        "docs/",
        "tests/",
        "simulations/",
        ".ci/",
        ".github/",
    ];
    let mut findings = Vec::new();
    let mut check = |file: &str, line: usize, text: &str| {
        let paths = words(text, "_-./").map(|word| word.trim_end_matches('.'));
        let missing = paths.filter(|path| {
            FOLDERS.iter().any(|folder| path.starts_with(folder)) && !Path::new(path).exists()
        });
        findings.extend(
            missing.map(|path| format!("{file}:{line}: {path} does not exist; correct the path")),
        );
    };
    for page in pages() {
        page.spans
            .iter()
            .for_each(|(line, code)| check(&page.path, *line, code));
    }
    for source in SOURCES.iter() {
        source
            .text
            .lines()
            .enumerate()
            .for_each(|(index, line)| check(&source.path, index + 1, line));
    }
    assert_none(&findings);
}

#[test]
fn commands_in_the_documentation_are_valid() {
    let mut findings = Vec::new();
    for page in pages() {
        // Skip commands with shell variables in the guides and the README: other tests run those.
        let is_run = page.path.starts_with("docs/guides/") || page.path == "README.md";
        for (line, command) in page
            .commands()
            .into_iter()
            .filter(|(_, command)| !(is_run && command.contains('$')))
        {
            // With `--help`, prismesh checks the arguments before it and does nothing.
            let arguments = command.split_whitespace().skip(1).chain(["--help"]);
            let output = Command::new(env!("CARGO_BIN_EXE_prismesh"))
                .args(arguments)
                .output()
                .unwrap();
            if !output.status.success() {
                findings.push(format!(
                    "{}:{line}: `{command}`: {}",
                    page.path,
                    String::from_utf8_lossy(&output.stderr)
                ));
            }
        }
    }
    assert_none(&findings);
}

#[test]
fn a_test_on_real_kubernetes_runs_each_shell_block_of_the_guides() {
    let scripts: String = files("tests/cluster", "sh")
        .iter()
        .map(|path| fs::read_to_string(path).unwrap())
        .collect();
    let executed: HashSet<&str> = words(&scripts, "#-").collect();
    let mut findings = Vec::new();
    for page in pages() {
        let Some(guide) = page
            .path
            .trim_end_matches(".md")
            .strip_prefix("docs/guides/")
        else {
            continue;
        };
        for (line, anchor) in page
            .shell_blocks
            .iter()
            .filter(|(_, anchor)| !executed.contains(&*format!("{guide}#{anchor}")))
        {
            findings.push(format!(
                "{}:{line}: add `follow MACHINE {guide}#{anchor}` to tests/cluster/tests",
                page.path
            ));
        }
    }
    assert_none(&findings);
}

#[test]
fn settings_metrics_and_constants_in_the_documentation_exist() {
    let scripts = [".ci/run", "docs/deploy/packaging/preremove"]
        .map(|path| fs::read_to_string(path).unwrap());
    let texts = SOURCES
        .iter()
        .map(|source| source.text.as_str())
        .chain(scripts.iter().map(String::as_str));
    let known: HashSet<&str> = texts.flat_map(|text| words(text, "_")).collect();
    let is_constant = |word: &str| {
        word.contains('_') && !word.contains(|character: char| character.is_lowercase())
    };
    let mut findings = Vec::new();
    for page in pages() {
        for (index, line) in page.text.lines().enumerate() {
            for word in words(line, "_").map(|word| word.trim_end_matches("_bucket")) {
                // Constants are checked only in ARCHITECTURE.md. Other pages have placeholders such
                // as `MAX_X`, and decision records name constants that may no longer exist.
                let is_checked = word.starts_with("PRISMESH_")
                    || word
                        .strip_prefix("prismesh_")
                        .is_some_and(|rest| rest.starts_with(char::is_alphabetic))
                    || page.path == "docs/design/ARCHITECTURE.md" && is_constant(word);
                if is_checked && !known.contains(word) {
                    findings.push(format!(
                        "{}:{}: {word} does not exist in the code; correct the name",
                        page.path,
                        index + 1
                    ));
                }
            }
        }
    }
    assert_none(&findings);
}

/// Fails with all findings at once.
#[track_caller]
fn assert_none(findings: &[String]) {
    assert!(findings.is_empty(), "\n{}", findings.join("\n"));
}

/// The words in a text. They consist of letters, digits and the characters in `also`.
fn words<'a>(text: &'a str, also: &'a str) -> impl Iterator<Item = &'a str> {
    text.split(move |character: char| !character.is_alphanumeric() && !also.contains(character))
        .filter(|word| !word.is_empty())
}

/// The files below `folder` with this extension, except generated ones. Paths are relative to the
/// root of the repository, in which cargo runs the tests.
fn files(folder: &str, extension: &str) -> Vec<String> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).expect("a folder").flatten() {
        let path = entry
            .path()
            .to_str()
            .expect("a path in UTF-8")
            .trim_start_matches("./")
            .to_owned();
        let name = entry.file_name();
        if entry.path().is_dir() && name != "target" && name != ".git" {
            found.extend(files(&path, extension));
        } else if entry
            .path()
            .extension()
            .is_some_and(|found| found == extension)
        {
            found.push(path);
        }
    }
    found.sort();
    found
}

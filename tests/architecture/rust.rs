//! Reads which names the Rust code uses.
//!
//! It reads tokens instead of a syntax tree. Much of the asynchronous code is inside macros such as
//! `select!`, for whose content there is no syntax tree.

use std::collections::BTreeMap;
use std::fs;
use std::sync::LazyLock;

use proc_macro2::{Delimiter, TokenStream, TokenTree};

/// The source files of all crates, and of the tests with real processes.
pub(crate) static SOURCES: LazyLock<Vec<Source>> = LazyLock::new(|| {
    let folders = [
        "src",
        "simulations",
        "tests/lab",
        "tests/process",
        "tests/differential",
    ];
    folders
        .into_iter()
        .flat_map(|folder| super::files(folder, "rs"))
        .map(Source::read)
        .collect()
});

pub(crate) struct Source {
    /// From the root of the repository.
    pub(crate) path: String,
    pub(crate) text: String,
    names: Vec<Name>,
    origins: BTreeMap<String, String>,
}

/// A name with its path, such as `crate::proxy::Race`. Its beginnings, here `crate` and
/// `crate::proxy`, are names of their own. Groups in braces are written out: `crate::{log, names}`
/// contains `crate::log` and `crate::names`.
pub(crate) struct Name {
    pub(crate) path: String,
    pub(crate) line: usize,
    is_test: bool,
    statement: Statement,
}

impl Name {
    pub(crate) fn is_reexport(&self) -> bool {
        self.statement == Statement::PubUse
    }
}

/// How the statement around a name begins.
#[derive(Clone, Copy, PartialEq)]
enum Statement {
    Use,
    Pub,
    PubUse,
    Other,
}

impl Statement {
    fn after(self, word: &str) -> Statement {
        match (self, word) {
            (Statement::Use | Statement::PubUse, _) => self,
            (Statement::Pub, "use") => Statement::PubUse,
            (_, "use") => Statement::Use,
            (_, "pub") => Statement::Pub,
            _ => Statement::Other,
        }
    }
}

impl Source {
    fn read(path: String) -> Source {
        let text = fs::read_to_string(&path).expect("a text file");
        Source::parse(path, text)
    }

    pub(crate) fn parse(path: String, text: String) -> Source {
        let tokens: TokenStream = text
            .parse()
            .unwrap_or_else(|error| panic!("{path}: {error}"));
        let is_test = path.split('/').any(|part| part == "tests");
        let mut names = Vec::new();
        collect(tokens, "", is_test, Statement::Other, &mut names);
        let origins = origins(&names);
        Source {
            path,
            text,
            names,
            origins,
        }
    }

    /// The path in the `use` statement that brings `name` into this file.
    pub(crate) fn origin(&self, name: &str) -> Option<&str> {
        self.origins.get(name).map(String::as_str)
    }

    /// The names outside tests.
    pub(crate) fn names(&self) -> impl Iterator<Item = &Name> {
        self.names.iter().filter(|name| !name.is_test)
    }

    /// The modules directly below `parent` that the code and its tests use, with lines. `parent`
    /// ends with `::`.
    pub(crate) fn imports(&self, parent: &str) -> impl Iterator<Item = (usize, &str)> {
        let below = self
            .names
            .iter()
            .filter_map(move |name| Some((name.line, name.path.strip_prefix(parent)?)));
        below.filter(|(_, module)| !module.contains("::"))
    }
}

/// The names that `use` statements outside tests bring into a file, with their paths.
fn origins(names: &[Name]) -> BTreeMap<String, String> {
    let paths: Vec<&str> = names
        .iter()
        .filter(|name| {
            !name.is_test && matches!(name.statement, Statement::Use | Statement::PubUse)
        })
        .map(|name| name.path.as_str())
        .collect();
    let mut origins = BTreeMap::new();
    for (index, path) in paths.iter().enumerate() {
        let origin = path.trim_end_matches("::self");
        let Some((_, last)) = origin.rsplit_once("::") else {
            continue;
        };
        let name = match paths[index + 1..] {
            ["as", alias, ..] => alias,
            // This path is only a prefix, such as `a::b` in `use a::b::{c, d}`, and imports no
            // name.
            [next, ..] if next.starts_with(&format!("{path}::")) => continue,
            _ => last,
        };
        if !matches!(name, "_" | "*") {
            origins.insert(name.to_owned(), origin.to_owned());
        }
    }
    origins
}

/// Adds the names in `tokens`, whose paths continue `parent`.
fn collect(
    tokens: TokenStream,
    parent: &str,
    is_test: bool,
    mut statement: Statement,
    names: &mut Vec<Name>,
) {
    let mut path = parent.to_owned();
    let mut is_test_item = is_test;
    for token in tokens {
        let line = token.span().start().line;
        match token {
            TokenTree::Ident(name) => {
                if !path.ends_with("::") {
                    path.clear();
                }
                path += &name.to_string();
                statement = statement.after(&path);
                names.push(Name {
                    path: path.clone(),
                    line,
                    is_test: is_test_item,
                    statement,
                });
                continue;
            }
            TokenTree::Punct(sign) if sign.as_char() == ':' => {
                path.push(':');
                continue;
            }
            TokenTree::Group(group) => {
                // `#[cfg(test)]` applies until the end of the item, which is a block or a
                // semicolon.
                is_test_item |= group.delimiter() == Delimiter::Bracket
                    && group.stream().to_string().replace(' ', "") == "cfg(test)";
                let inner = if path.ends_with("::") {
                    path.as_str()
                } else {
                    ""
                };
                collect(group.stream(), inner, is_test_item, statement, names);
                if group.delimiter() == Delimiter::Brace {
                    is_test_item = is_test;
                }
            }
            TokenTree::Punct(sign) if sign.as_char() == ';' => {
                is_test_item = is_test;
                statement = Statement::Other;
            }
            // `impl Trait + use<T>` is no import.
            TokenTree::Punct(sign) if sign.as_char() == '<' => statement = Statement::Other,
            TokenTree::Punct(sign) if sign.as_char() == '*' && path.ends_with("::") => {
                names.push(Name {
                    path: path + "*",
                    line,
                    is_test: is_test_item,
                    statement,
                });
            }
            TokenTree::Punct(_) | TokenTree::Literal(_) => {}
        }
        path = parent.to_owned();
    }
}

#[test]
fn names_are_found_in_groups_and_macros_but_not_in_tests() {
    let code = "use crate::{log, world::{Net, real}};
        #[cfg(test)] mod tests { use std::fs; }
        fn f() { select! { _ = tokio::net::lookup() => {} } }";
    let source = Source::parse(String::new(), code.to_owned());
    let paths: Vec<&str> = source.names().map(|name| name.path.as_str()).collect();
    for path in [
        "crate::log",
        "crate::world::Net",
        "crate::world::real",
        "tokio::net",
    ] {
        assert!(paths.contains(&path), "{path} is missing in {paths:?}");
    }
    assert!(!paths.contains(&"std::fs"));
    assert_eq!(
        source.imports("crate::").collect::<Vec<_>>(),
        [(1, "log"), (1, "world")]
    );
}

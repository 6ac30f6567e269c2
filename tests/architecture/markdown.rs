//! Extracts the links, headings and code from the repository's Markdown pages.

use std::fs;

use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

#[derive(Default)]
pub(crate) struct Page {
    /// The path, relative to the root of the repository.
    pub(crate) path: String,
    pub(crate) text: String,
    /// Links within the repository, with their lines.
    pub(crate) links: Vec<(usize, String)>,
    /// The headings, as links name them.
    pub(crate) anchors: Vec<String>,
    /// Code within the text, with its lines.
    pub(crate) spans: Vec<(usize, String)>,
    /// The code blocks, each with the number of its first line.
    blocks: Vec<(usize, String)>,
    /// For each block of shell commands, the number of its first line and the anchor of the heading
    /// above it.
    pub(crate) shell_blocks: Vec<(usize, String)>,
}

/// All pages of the repository.
pub(crate) fn pages() -> Vec<Page> {
    super::files(".", "md")
        .into_iter()
        .map(Page::read)
        .collect()
}

impl Page {
    fn read(path: String) -> Page {
        let text = fs::read_to_string(&path).expect("a text file");
        let mut page = Page {
            path,
            ..Page::default()
        };
        // The text since the beginning of the last heading.
        let mut heading = String::new();
        for (event, range) in Parser::new_ext(&text, Options::ENABLE_TABLES).into_offset_iter() {
            let line = text[..range.start].matches('\n').count() + 1;
            match event {
                Event::Start(Tag::Heading { .. }) => heading.clear(),
                Event::End(TagEnd::Heading(_)) => page.anchors.push(anchor(&heading)),
                Event::Start(Tag::Link { dest_url, .. }) if !dest_url.contains(':') => {
                    page.links.push((line, dest_url.into_string()));
                }
                Event::Start(Tag::CodeBlock(_)) => {
                    if text[range.clone()].starts_with("```sh") {
                        page.shell_blocks
                            .push((line, page.anchors.last().cloned().unwrap_or_default()));
                    }
                    page.blocks.push((line, text[range].to_owned()));
                }
                Event::Text(part) => heading += &part,
                Event::Code(code) => {
                    heading += &code;
                    page.spans.push((line, code.into_string()));
                }
                _ => {}
            }
        }
        Page { text, ..page }
    }

    /// The `prismesh` commands in the code of this page, without comments and redirections.
    pub(crate) fn commands(&self) -> Vec<(usize, String)> {
        let mut commands = Vec::new();
        for (line, code) in self.spans.iter().chain(&self.blocks) {
            for command in code.replace("\\\n", " ").lines() {
                let command = command
                    .trim_start_matches([' ', '$'])
                    .split(['#', '|', '>', '&'])
                    .next()
                    .unwrap_or_default();
                if command.starts_with("prismesh ") {
                    commands.push((*line, command.trim_end().to_owned()));
                }
            }
        }
        commands
    }
}

/// A heading as GitHub names it in links.
fn anchor(heading: &str) -> String {
    let heading = heading.to_lowercase().replace(' ', "-");
    heading
        .chars()
        .filter(|character| character.is_alphanumeric() || "-_".contains(*character))
        .collect()
}

//! Checks that the Markdown files read well in a Markdown viewer, and those that `src/lib.rs` includes also in
//! rustdoc, and that they and the examples use the current names of the commands. `CONTRIBUTING.md` has
//! the rules. Each failure names the file, the line and the fault.
//!
//! The reader below knows the part of Markdown that these files use: fenced code, code spans, headings, inline
//! links, reference links and their definitions.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "the test reads the source files")]

#[path = "docs/commands.rs"]
mod commands;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn read(path: impl AsRef<Path>) -> String {
    fs::read_to_string(root().join(path)).unwrap()
}

/// The files with this extension below a folder, without hidden folders and build output.
fn files(folder: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let entry = entry.unwrap();
        let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
        if entry.file_type().unwrap().is_dir() && !name.starts_with('.') && name != "target" {
            found.extend(files(&path, extension));
        } else if path.extension().is_some_and(|e| e == extension) {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// The names of the guides that rustdoc shows: `groups` stands for `docs/groups.md`.
fn guides() -> BTreeSet<String> {
    let lib = read("src/lib.rs");
    let included = lib.split("include_str!(\"../docs/").skip(1).filter_map(|rest| rest.split('"').next());
    included.filter_map(|file| file.strip_suffix(".md")).map(str::to_owned).collect()
}

// ───────── the promises

#[test]
fn no_page_shows_a_dead_link_or_a_hidden_line() {
    let (pages, guides) = (files(root(), "md"), guides());
    assert!(guides.len() > 10 && pages.len() > guides.len(), "{pages:?} {guides:?}");
    let mut found = Vec::new();
    for path in pages {
        let name = path.strip_prefix(root()).unwrap().to_str().unwrap();
        found.extend(faults(name, &read(name), &guides).iter().map(|fault| format!("{name}:{fault}")));
    }
    assert!(found.is_empty(), "\n{}", found.join("\n"));
}

#[test]
fn rustdoc_leads_each_link_to_a_guide_to_its_module() {
    let module = |guide: &str| guide.replace('-', "_");
    let mut expected = BTreeMap::new();
    for guide in guides() {
        let page = Page::read(&read(format!("docs/{guide}.md")));
        for label in page.definitions.into_keys().chain([guide]) {
            let (guide, anchor) = split_label(&label);
            expected.insert(label.clone(), format!("crate::guide::{}{anchor}", module(guide)));
        }
    }
    assert_eq!(Page::read(&read("docs/rustdoc-links.txt")).definitions, expected);

    let lib = read("src/lib.rs");
    for guide in guides() {
        let (before, _) = lib.split_once(&format!("pub mod {} {{}}", module(&guide))).unwrap();
        let attributes = before.rsplit("pub mod ").next().unwrap();
        let (links, text) = (attributes.find("/rustdoc-links.txt"), attributes.find(&format!("/{guide}.md")));
        assert!(
            links.is_some() && links < text,
            "src/lib.rs must include rustdoc-links.txt before {guide}.md"
        );
    }
}

/// The names are not links, so rustdoc does not notice when one of them is gone.
#[test]
fn the_api_names_in_the_guides_occur_in_the_source() {
    let in_name = |c: char| c.is_alphanumeric() || c == '_';
    let source: String = files(&root().join("src"), "rs").iter().map(read).collect();
    let code = source.lines().filter(|line| !line.trim_start().starts_with("//"));
    let words: BTreeSet<&str> = code.flat_map(|line| line.split(|c| !in_name(c))).collect();
    let mut found = Vec::new();
    let pages = guides().into_iter().map(|guide| format!("docs/{guide}.md"));
    for name in pages.chain(["README.md".to_owned()]) {
        for (line, span) in Page::read(&read(&name)).spans {
            let path = span.split(|c| !in_name(c) && c != ':').next().unwrap();
            if path.contains("::") && !path.split("::").all(|part| words.contains(part)) {
                found.push(format!("{name}:{line}: src has no {path}"));
            }
        }
    }
    assert!(found.is_empty(), "\n{}", found.join("\n"));
}

#[test]
fn the_index_lists_every_guide() {
    let index = read("docs/README.md");
    for guide in guides() {
        assert!(index.contains(&format!("({guide}.md)")), "docs/README.md does not list {guide}.md");
    }
}

/// The most words of each page, with its code. The guides add up to 24,000, which one can read in an evening.
const BUDGETS: [(&str, usize); 18] = [
    ("CHANGELOG.md", 2_500),
    ("README.md", 800),
    ("docs/backup.md", 1_200),
    ("docs/encryption.md", 1_200),
    ("docs/event-tutorial.md", 1_300),
    ("docs/events.md", 2_100),
    ("docs/failure-model.md", 1_900),
    ("docs/groups.md", 1_200),
    ("docs/jobs.md", 1_700),
    ("docs/kafka.md", 1_200),
    ("docs/process-managers.md", 1_100),
    ("docs/records.md", 1_600),
    ("docs/reference.md", 3_000),
    ("docs/retention.md", 1_400),
    ("docs/running.md", 2_000),
    ("docs/streams.md", 1_200),
    ("docs/transactions.md", 900),
    ("docs/tutorial.md", 1_000),
];

#[test]
fn each_page_stays_within_its_budget() {
    for guide in guides() {
        let name = format!("docs/{guide}.md");
        assert!(BUDGETS.iter().any(|(page, _)| *page == name), "{name} has no budget");
    }
    for (page, budget) in BUDGETS {
        // The bars of a table and the braces of code are no words.
        let words = read(page).split_whitespace().filter(|word| word.contains(char::is_alphanumeric)).count();
        assert!(words <= budget, "{page} has {words} words, not {budget}: see \"Guides\" in CONTRIBUTING.md");
    }
}

#[test]
fn the_paths_of_examples_in_the_guides_exist() {
    for guide in guides() {
        for (line, span) in Page::read(&read(format!("docs/{guide}.md"))).spans {
            let is_missing = span.starts_with("examples/") && !root().join(&span).exists();
            assert!(!is_missing, "docs/{guide}.md:{line}: {span} does not exist");
        }
    }
}

#[test]
fn the_table_of_layers_names_every_module() {
    let design = read("ARCHITECTURE.md");
    let table = design.lines().skip_while(|line| !line.starts_with("| folder |"));
    let names = |cell: &str| Vec::from_iter(cell.split('`').skip(1).step_by(2).map(str::to_owned));
    let mut named: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let mut folder = String::new();
    for row in table.skip(2).take_while(|line| !line.is_empty()) {
        let cells = Vec::from_iter(row.split('|'));
        // A row without a folder continues the one above it.
        folder = names(cells[1]).pop().unwrap_or(folder);
        named.entry(folder.clone()).or_default().extend(names(cells[3]));
    }

    let src = root().join("src");
    let expected = modules_in(&src).into_iter().map(|folder| {
        let has_one_subject = ["disk", "log", "topic", "store", "bin"].contains(&folder.as_str());
        let modules = if has_one_subject { BTreeSet::new() } else { modules_in(&src.join(&folder)) };
        (folder, modules)
    });
    assert_eq!(named, expected.collect());
}

fn modules_in(folder: &Path) -> BTreeSet<String> {
    let paths = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let stems = paths.map(|path| path.file_stem().unwrap().to_str().unwrap().to_owned());
    stems.filter(|stem| stem != "lib" && stem != "mod" && !stem.starts_with('.')).collect()
}

// ───────── the rules

/// What is wrong with a page, each as `line: fault`. `name` is relative to the crate.
fn faults(name: &str, text: &str, guides: &BTreeSet<String>) -> Vec<String> {
    let page = Page::read(text);
    let stem = name.strip_prefix("docs/").and_then(|file| file.strip_suffix(".md"));
    let in_rustdoc = stem.is_some_and(|stem| guides.contains(stem));
    let mut found = Vec::new();
    for (line, link) in &page.links {
        let (target, label) = match link {
            Link::Inline(target) => (target, None),
            Link::Reference(label) => match page.definitions.get(label) {
                Some(target) => (target, Some(label)),
                None => {
                    found.push(format!("{line}: [{label}] has no definition"));
                    continue;
                }
            },
        };
        if ["https://", "http://", "mailto:"].iter().any(|scheme| target.starts_with(scheme)) {
            continue;
        }
        let to_guide = label.is_some_and(|label| {
            let (guide, anchor) = split_label(label);
            guides.contains(guide) && *target == format!("{guide}.md{anchor}")
        });
        if let Some(why) = dead(name, &page, target) {
            found.push(format!("{line}: {target} {why}"));
        } else if in_rustdoc && !target.starts_with('#') && !to_guide {
            found.push(format!("{line}: {target} is dead in rustdoc: see \"Guides\" in CONTRIBUTING.md"));
        }
    }
    for block in &page.blocks {
        if block.language.is_empty() {
            found.push(format!("{}: the code has no language, such as rust or text", block.line));
        }
        if block.language.starts_with("rust") {
            if block.language.contains("ignore") {
                found.push(format!("{}: the code is not compiled", block.line));
            }
            for (line, code) in (block.line + 1..).zip(&block.lines) {
                if code.split_whitespace().next() == Some("#") {
                    found.push(format!("{line}: only rustdoc hides this line"));
                }
            }
        }
    }
    found
}

/// Splits the label of a link into the guide and the anchor with its `#`, which is empty for a whole guide.
fn split_label(label: &str) -> (&str, &str) {
    label.split_at(label.find('#').unwrap_or(label.len()))
}

/// Why a relative link on this page leads nowhere.
fn dead(name: &str, page: &Page, target: &str) -> Option<&'static str> {
    let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
    let anchors = if file.is_empty() {
        page.anchors.clone()
    } else {
        let Ok(path) = root().join(name).with_file_name(file).canonicalize() else {
            return Some("does not exist");
        };
        if !path.starts_with(root().canonicalize().unwrap()) {
            return Some("is outside of the repository");
        }
        if file.ends_with(".md") { Page::read(&read(path)).anchors } else { BTreeSet::new() }
    };
    (!anchor.is_empty() && !anchors.contains(anchor)).then_some("names no heading")
}

// ───────── reading Markdown

#[derive(Default)]
struct Page {
    anchors: BTreeSet<String>,
    /// The target of each label.
    definitions: BTreeMap<String, String>,
    links: Vec<(usize, Link)>,
    /// The code in backticks, with its line.
    spans: Vec<(usize, String)>,
    blocks: Vec<Block>,
}

enum Link {
    /// `[text](target)`
    Inline(String),
    /// `[text][label]`, `[label][]` or `[label]`
    Reference(String),
}

struct Block {
    line: usize,
    language: String,
    lines: Vec<String>,
}

impl Page {
    fn read(text: &str) -> Page {
        let mut page = Page::default();
        // A link or a code span can continue in the next line, so they are read by paragraph.
        let mut paragraph: Vec<(usize, char)> = Vec::new();
        let mut lines = (1..).zip(text.lines());
        while let Some((line, text)) = lines.next() {
            let definition = text.strip_prefix('[').and_then(|rest| rest.split_once("]: "));
            if let Some(language) = text.trim_start().strip_prefix("```") {
                let code = lines.by_ref().map(|(_, code)| code).take_while(|code| code.trim() != "```");
                let lines = code.map(str::to_owned).collect();
                page.blocks.push(Block { line, language: language.to_owned(), lines });
            } else if let Some((label, target)) = definition.filter(|_| paragraph.is_empty()) {
                page.definitions.entry(label.to_lowercase()).or_insert(target.trim().to_owned());
            } else if text.trim().is_empty() {
                page.read_paragraph(&std::mem::take(&mut paragraph));
            } else {
                if let Some(heading) = text.strip_prefix('#').filter(|rest| rest.starts_with(['#', ' '])) {
                    page.add_anchor(heading.trim_start_matches('#').trim());
                }
                paragraph.extend(text.chars().chain([' ']).map(|c| (line, c)));
            }
        }
        page.read_paragraph(&paragraph);
        page
    }

    /// GitHub and rustdoc drop punctuation, and number headings that are equal.
    fn add_anchor(&mut self, heading: &str) {
        let kept = heading.chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
        let first = kept.collect::<String>().to_lowercase().replace(' ', "-");
        let mut names = std::iter::once(first.clone()).chain((1..).map(|n| format!("{first}-{n}")));
        let free = names.find(|name| !self.anchors.contains(name)).unwrap();
        self.anchors.insert(free);
    }

    fn read_paragraph(&mut self, chars: &[(usize, char)]) {
        let next = |from: usize, wanted: char| (from..chars.len()).find(|at| chars[*at].1 == wanted);
        let between =
            |open: usize, close: usize| chars[open + 1..close].iter().map(|c| c.1).collect::<String>();
        let (mut at, mut opened) = (0, Vec::new());
        while let Some(&(line, c)) = chars.get(at) {
            match c {
                '\\' => at += 1,
                '`' => {
                    if let Some(end) = next(at + 1, '`') {
                        self.spans.push((line, between(at, end)));
                        at = end;
                    }
                }
                '[' => opened.push(at),
                ']' if !opened.is_empty() => {
                    let text = between(opened.pop().unwrap(), at);
                    let (link, end) = match (chars[at + 1].1, next(at + 1, ')'), next(at + 1, ']')) {
                        ('(', Some(end), _) => (Link::Inline(between(at + 1, end)), end),
                        ('[', _, Some(end)) => {
                            let label = if end == at + 2 { text } else { between(at + 1, end) };
                            (Link::Reference(label.to_lowercase()), end)
                        }
                        _ => (Link::Reference(text.to_lowercase()), at),
                    };
                    self.links.push((line, link));
                    at = end;
                }
                _ => {}
            }
            at += 1;
        }
    }
}

// ───────── tests of the rules

const GUIDE: &str = "docs/records.md";
const PAGE: &str = "docs/README.md";

#[test]
fn each_kind_of_fault_is_found_with_its_line() {
    for (name, text, expected) in [
        (PAGE, "[a](nowhere.md)", "1: nowhere.md does not exist"),
        (PAGE, "text\n![a\nb](nowhere.svg)", "3: nowhere.svg does not exist"),
        (PAGE, "[a](../..)", "1: ../.. is outside"),
        (PAGE, "[a](records.md#nowhere)", "1: records.md#nowhere names no heading"),
        (PAGE, "[a](#b)\n\n```sh\n# b\n```", "1: #b names no heading"),
        (PAGE, "[a][b]\n\n[b]: nowhere.md", "1: nowhere.md does not exist"),
        (GUIDE, "[`Store::open`]", "1: [`store::open`] has no definition"),
        (GUIDE, "[a][groups]\n[groups]: groups.md", "1: [groups] has no definition"),
        (GUIDE, "[a](crate::Store)", "1: crate::Store does not exist"),
        (GUIDE, "[a](groups.md)", "1: groups.md is dead in rustdoc"),
        (GUIDE, "[a][index]\n\n[index]: README.md", "1: README.md is dead in rustdoc"),
        (GUIDE, "[a][groups]\n\n[groups]: jobs.md", "1: jobs.md is dead in rustdoc"),
        (GUIDE, "[a][jobs#b]\n\n[jobs#b]: jobs.md#b", "1: jobs.md#b names no heading"),
        (GUIDE, "[a][jobs]\n\n[jobs]: jobs.md#timers", "1: jobs.md#timers is dead in rustdoc"),
        (GUIDE, "```rust\nfn f() {\n    # let a = 1;\n}\n```", "3: only rustdoc hides"),
        (GUIDE, "```rust,ignore\n```", "1: the code is not compiled"),
        (GUIDE, "```\n```", "1: the code has no language"),
    ] {
        let found = faults(name, text, &guides());
        assert!(found.first().is_some_and(|fault| fault.starts_with(expected)), "{text:?}: {found:?}");
    }
}

#[test]
fn what_works_in_both_places_is_accepted() {
    for (name, text) in [
        (PAGE, "[a](../README.md#logstead) [`b`](../src/lib.rs)"),
        (GUIDE, "[a\nb][groups], [Groups][], [groups]\n\n[groups]: groups.md"),
        (GUIDE, "[a][jobs#timers]\n\n[jobs#timers]: jobs.md#timers"),
        (GUIDE, "## A `b`: c\n\n## A `b`: c\n\n[a](#a-b-c) [b](#a-b-c-1) [c](https://docs.rs)"),
        (GUIDE, "`f([a])` `g\n[b]` \\[c\\]"),
        (GUIDE, "```rust\n#[derive(Clone)]\nstruct A([u8; 1]);\n```\n\n```sh\n# a comment\n```"),
    ] {
        assert_eq!(faults(name, text, &guides()), [""; 0], "{text:?}");
    }
}

//! Checks the rules for this source tree that a program can check. Each failure names the file, the line and
//! the rule.
//!
//! - A folder of `src/` imports only from those before it, and its modules have an order too: see `tidy/layers.rs`.
//! - `unsafe` is allowed only in `disk/mmap.rs` and `base/sys/`, and file system calls only in `disk/` and `base/sys/`.
//! - Only `base/sys/` names an operating system.
//! - There is no unfinished code, no commented-out code, no line that is too long, and each file begins with
//!   a doc comment.
//! - Features reach the log only through `wall/`, and only by the names in `tidy/wall.txt`.
//! - Only `log/` knows how a log changes and how it is replayed, and only `log/` and `store/` see the parts of space.
//! - No imports form a circle, and the features of a log do not add methods to `Log`.
//! - Only a few files tell an unreadable block from other errors.
//! - No test sleeps. It waits for an event or uses a manual clock.
//!
//! The rules for layers, systems and files do not apply to code under `#[cfg(test)]`; the others apply
//! everywhere. A small lexer reads the files, not a parser. It relies on the layout that rustfmt gives to
//! test modules.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "the test reads the source files")]

#[path = "tidy/layers.rs"]
mod layers;
#[path = "tidy/structure.rs"]
mod structure;
#[path = "tidy/wall.rs"]
mod wall;

use std::fs;
use std::path::{Path, PathBuf};

const COLUMNS_MAX: usize = 120;

#[test]
fn the_tree_is_tidy() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut found = Vec::new();
    let mut files = 0;
    for folder in ["src", "tests", "examples", "benches", "fuzz/fuzz_targets"] {
        for path in rust_files(&root.join(folder)) {
            let text = fs::read_to_string(&path).unwrap();
            found.extend(check(&name_in(root, &path), &text));
            files += 1;
        }
    }
    assert!(files > 10, "only {files} files found under {}", root.display());
    assert!(found.is_empty(), "{} untidy places:\n{}", found.len(), found.join("\n"));
}

/// A wrong link that [`the_links_of_packaged_documents_hold`] found, with the reason.
fn broken_link(root: &Path, document: &Path, link: &str) -> Option<String> {
    let target = link.split(['#', ' ']).next().unwrap_or_default();
    if target.is_empty()
        || ["http:", "https:", "crate::", "mailto:"].iter().any(|start| link.starts_with(start))
    {
        return None;
    }
    let path = document.parent().unwrap_or(root).join(target);
    let why = match path.canonicalize() {
        Err(_) => "does not exist",
        // Cargo cannot package the folder of another crate. The registry leads such a link to the repository.
        Ok(_) if target.trim_start_matches("../").starts_with("benches/comparison/") => return None,
        Ok(path)
            if !packaged(root)
                .iter()
                .any(|start| path.to_string_lossy().replace('\\', "/").starts_with(start.as_str())) =>
        {
            "is not in the package"
        }
        Ok(_) => return None,
    };
    Some(format!("{}: {link} {why}", document.display()))
}

/// The path prefixes from `include` in `Cargo.toml`.
fn packaged(root: &Path) -> Vec<String> {
    let manifest = fs::read_to_string(root.join("Cargo.toml")).unwrap();
    let include = manifest.lines().find(|line| line.starts_with("include = ")).unwrap();
    let root = root.canonicalize().unwrap();
    let patterns = include.split('"').skip(1).step_by(2);
    patterns
        .map(|pattern| format!("{}{}", root.display(), pattern.trim_end_matches('*')).replace('\\', "/"))
        .collect()
}

#[test]
fn the_links_of_packaged_documents_hold() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let folders = ["", "docs", "examples", "examples/data"];
    let files = folders.iter().flat_map(|folder| fs::read_dir(root.join(folder)).unwrap());
    let documents =
        files.map(|file| file.unwrap().path()).filter(|path| path.extension().is_some_and(|e| e == "md"));
    let mut broken = Vec::new();
    for document in documents {
        let text = fs::read_to_string(&document).unwrap();
        let links = text.split("](").skip(1).filter_map(|rest| rest.split_once(')').map(|(link, _)| link));
        broken.extend(links.filter_map(|link| broken_link(root, &document, link)));
    }
    assert!(broken.is_empty(), "\n{}", broken.join("\n"));
}

/// The path of a file from the root of the crate, with the same separator on all systems.
fn name_in(root: &Path, file: &Path) -> String {
    file.strip_prefix(root).unwrap().to_str().unwrap().replace(std::path::MAIN_SEPARATOR, "/")
}

fn rust_files(folder: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).into_iter().flatten() {
            let path = entry.unwrap().path();
            if path.is_dir() && !path.ends_with("target") {
                folders.push(path);
            } else if path.extension().is_some_and(|e| e == "rs") {
                files.push(path);
            }
        }
    }
    files.sort();
    files
}

/// The violations in one file. `path` is relative to the crate.
fn check(path: &str, text: &str) -> Vec<String> {
    let code = blank(text, Blank::StringsAndComments);
    let in_src = path.starts_with("src/");
    let test_file = !in_src || path.ends_with("/tests.rs") || path.contains("/tests/");
    let shipped = if test_file { blank_all(&code) } else { without_tests(&code) };
    let mut found = Vec::new();
    let mut say = |line: usize, rule: String| found.push(format!("{path}:{line}: {rule}"));

    if in_src {
        layers::check(path, &shipped, &mut say);
        internal_interface(path, &shipped, &mut say);
        written_once(path, &shipped, &mut say);
        file_system(path, &shipped, &mut say);
        failed_reads(path, &shipped, &mut say);
        systems(path, &shipped, &mut say);
        unsafe_code(path, &code, &mut say);
        columns(text, &mut say);
    }
    header(path, text, &mut say);
    unfinished(&code, &mut say);
    commented_out(text, &mut say);
    let tests = if test_file { code.clone() } else { only_tests(&code, &shipped) };
    // Benchmarks may sleep until the machine is idle. The recipes and the sources of the programs are not tests.
    let is_program = path.starts_with("examples/programs/") && path.contains("/src/");
    let may_sleep = path.starts_with("benches/") || path.starts_with("examples/recipes/") || is_program;
    for line in lines_with(&tests, "thread::sleep").into_iter().filter(|_| !may_sleep) {
        say(line, "a test sleeps: wait for an event or move a ManualClock".into());
    }
    found
}

// ───────── the rules

/// `src/log/flush.rs` is `[log, flush]`, `src/log/mod.rs` is `[log]`, and `src/lib.rs` is `[]`.
fn module_of(path: &str) -> Vec<&str> {
    let inner = path.trim_start_matches("src/").trim_end_matches(".rs");
    inner.split('/').filter(|part| !matches!(*part, "mod" | "lib")).collect()
}

/// The rule for layers sees only imports. This one also sees the fields and methods that lead into a log.
fn internal_interface(path: &str, shipped: &str, say: &mut impl FnMut(usize, String)) {
    // The schedules are tests.
    if !path.starts_with("src/features/") || path.ends_with("/schedules.rs") {
        return;
    }
    let is_of_log = |import: &layers::Import| wall::CORE.iter().any(|folder| import.is_from(&[folder]));
    let imports = layers::imports(&module_of(path), shipped);
    let mut lines = Vec::from_iter(imports.into_iter().filter(is_of_log).map(|import| import.line));
    for (at, _) in shipped.match_indices('.') {
        let (before, after) = (shipped[..at].trim_end(), &shipped[at + 1..]);
        let member = after.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default();
        let is_of_topic = before.ends_with("topic") || before.ends_with("topic()");
        if ["log", "opened_logs", "env"].contains(&member) || member == "inner" && is_of_topic {
            lines.push(line_of(shipped, at));
        }
    }
    lines.dedup();
    for line in lines {
        say(line, "a feature reaches into the core: use the public API, or a name of wall/mod.rs".into());
    }
}

/// Finds code that uses the parts of a rule which is written in another place.
fn written_once(path: &str, shipped: &str, say: &mut impl FnMut(usize, String)) {
    const RULES: [(&[&str], &[&str], &str); 3] = [
        (&["features"], &["LogId", "exchanges", "rewrites", "sparse_below"], "compare a LogVersion"),
        (&["features", "client/txn"], &["CursorItem"], "use a Replay"),
        (
            &["client", "topic", "features", "ops"],
            &["space.quota", "space.reserve", "space.queues", "space.senders"],
            "use Space::claim, or a method of StoreSpace",
        ),
    ];
    for (folders, words, advice) in RULES {
        if !folders.iter().any(|folder| path.starts_with(&format!("src/{folder}/"))) {
            continue;
        }
        for word in words {
            for line in lines_with(shipped, word) {
                say(line, format!("{word} is a part of a rule in log/: {advice}"));
            }
        }
    }
}

/// These files report an unreadable block, or return its error later. Others may pass over it only in a hint.
fn failed_reads(path: &str, shipped: &str, say: &mut impl FnMut(usize, String)) {
    const REPORTING: [&str; 6] = [
        "src/base/error/failed_read.rs",
        "src/disk/bad_blocks.rs",
        "src/log/encrypted/topic_keys.rs",
        "src/log/verify/mod.rs",
        "src/store/checkpoint/partition/mod.rs",
        "src/store/verify.rs",
    ];
    if REPORTING.contains(&path) {
        return;
    }
    for call in [".is_unreadable()", "::is_unreadable", ".unreadable_file()"] {
        for (at, _) in shipped.match_indices(call) {
            say(line_of(shipped, at), "a failed read says nothing: see base/error/failed_read.rs".into());
        }
    }
}

fn file_system(path: &str, shipped: &str, say: &mut impl FnMut(usize, String)) {
    // The command line tool opens the user's own files, with the calls that `inspect` passes on.
    if ["src/disk/", "src/base/sys/", "src/bin/"].iter().any(|start| path.starts_with(start)) {
        return;
    }
    for root in ["std::", "sys::"].into_iter().filter(|root| (path, *root) != ("src/ops/inspect.rs", "sys::"))
    {
        for (line, name) in names_after(shipped, root) {
            if name == "fs" {
                say(line, format!("{root}fs outside disk/"));
            }
        }
    }
}

fn systems(path: &str, shipped: &str, say: &mut impl FnMut(usize, String)) {
    const NAMES: [&str; 4] = ["rustix::", "libc::", "nix::", "windows_sys::"];
    const CONDITIONS: [&str; 7] =
        ["unix", "windows", "target_os", "target_family", "target_vendor", "target_env", "logstead_portable"];
    if path.starts_with("src/base/sys/") {
        return;
    }
    let mut lines: Vec<usize> = NAMES.iter().flat_map(|name| lines_with(shipped, name)).collect();
    lines.extend(
        names_after(shipped, "std::").into_iter().filter(|(_, name)| name == "os").map(|(line, _)| line),
    );
    for at in ["cfg(", "cfg!(", "cfg_attr("].iter().flat_map(|start| positions(shipped, start)) {
        let condition = shipped[at..].split([']', '{', ';']).next().unwrap_or_default();
        if CONDITIONS.iter().any(|word| !positions(condition, word).is_empty()) {
            lines.push(line_of(shipped, at));
        }
    }
    for line in lines {
        say(line, "an operating system is named outside base/sys/".into());
    }
}

fn unsafe_code(path: &str, code: &str, say: &mut impl FnMut(usize, String)) {
    let may_have = path == "src/disk/mmap.rs" || path.starts_with("src/base/sys/");
    for line in lines_with(code, "unsafe").into_iter().filter(|_| !may_have) {
        say(line, "unsafe outside disk/mmap.rs and base/sys/".into());
    }
}

/// The inside of strings does not count, so that a message can stay on one line and be searched for.
fn columns(text: &str, say: &mut impl FnMut(usize, String)) {
    for (i, line) in blank(text, Blank::Strings).lines().enumerate() {
        let width = line.chars().filter(|c| *c != BLANK).count();
        if width > COLUMNS_MAX {
            say(i + 1, format!("{width} columns, more than {COLUMNS_MAX}"));
        }
    }
}

fn header(path: &str, text: &str, say: &mut impl FnMut(usize, String)) {
    // Test files of modules need no doc comment, since the module has one. Fuzz targets begin with their
    // attributes.
    let exempt = path.starts_with("src/") && (path.ends_with("/tests.rs") || path.contains("/tests/"));
    let first = text.lines().find(|line| !line.trim().is_empty() && !line.starts_with("#!["));
    if !exempt && !first.is_some_and(|line| line.starts_with("//! ")) {
        say(1, "no doc comment (//!) at the top".into());
    }
}

fn unfinished(code: &str, say: &mut impl FnMut(usize, String)) {
    for word in ["todo!", "unimplemented!", "dbg!"] {
        for line in lines_with(code, word) {
            say(line, format!("{word} left behind"));
        }
    }
}

/// A comment that ends like a statement or a block counts as code. Doc comments may contain examples.
fn commented_out(text: &str, say: &mut impl FnMut(usize, String)) {
    for (i, line) in text.lines().enumerate() {
        let Some(comment) = line.trim_start().strip_prefix("//") else { continue };
        if comment.starts_with(['/', '!']) {
            continue;
        }
        let comment = comment.trim();
        let statement =
            comment.ends_with(';') && ["(", " = ", "::"].iter().any(|sign| comment.contains(sign));
        if statement || comment.ends_with('{') || matches!(comment, "}" | "};" | "})" | "});") {
            say(i + 1, "commented-out code".into());
        }
    }
}

// ───────── reading Rust without a parser

/// Replaces a character of a string or a comment.
const BLANK: char = '\u{0}';
/// Replaces a line of test code.
const TEST: char = '\u{1}';

#[derive(Clone, Copy, PartialEq)]
enum Blank {
    Strings,
    StringsAndComments,
}

/// The text with the contents of strings, and if wanted of comments, replaced by [`BLANK`]. The line numbers
/// stay the same.
fn blank(text: &str, what: Blank) -> String {
    let chars: Vec<char> = text.chars().collect();
    let mut out = String::with_capacity(text.len());
    let mut i = 0;
    while i < chars.len() {
        let rest = &chars[i..];
        let (len, hide) = match rest {
            ['/', '/', ..] => (rest.iter().position(|c| *c == '\n').unwrap_or(rest.len()), 0),
            ['/', '*', ..] => (block_comment(rest), 0),
            ['"', ..] => (quoted(rest), 1),
            ['r', '"' | '#', ..] if !continues_word(&chars, i) => match raw_string(rest) {
                Some(len) => (len, 1),
                None => (1, usize::MAX),
            },
            ['\'', '\\', ..] => (char_literal(rest), 1),
            ['\'', _, '\'', ..] => (3, 1),
            _ => (1, usize::MAX),
        };
        // `hide` is 0 in a comment, 1 in a string, and larger in code.
        let hidden = hide == 1 || hide == 0 && what == Blank::StringsAndComments;
        out.extend(rest[..len].iter().map(|c| if hidden && *c != '\n' { BLANK } else { *c }));
        i += len;
    }
    out
}

fn continues_word(chars: &[char], i: usize) -> bool {
    // A byte string `br"…"` is a raw string too.
    let before = |n: usize| i.checked_sub(n).and_then(|at| chars.get(at)).copied().unwrap_or(' ');
    let word = |c: char| c.is_alphanumeric() || c == '_';
    word(before(1)) && (before(1) != 'b' || word(before(2)))
}

fn block_comment(rest: &[char]) -> usize {
    let (mut depth, mut i) = (0, 0);
    while i < rest.len() {
        match &rest[i..] {
            ['/', '*', ..] => (depth, i) = (depth + 1, i + 2),
            ['*', '/', ..] => (depth, i) = (depth - 1, i + 2),
            _ => i += 1,
        }
        if depth == 0 {
            return i;
        }
    }
    rest.len()
}

fn quoted(rest: &[char]) -> usize {
    let mut i = 1;
    while i < rest.len() {
        match rest[i] {
            '\\' => i += 2,
            '"' => return i + 1,
            _ => i += 1,
        }
    }
    rest.len()
}

fn raw_string(rest: &[char]) -> Option<usize> {
    let hashes = rest[1..].iter().take_while(|c| **c == '#').count();
    if rest.get(1 + hashes) != Some(&'"') {
        return None; // r#identifier
    }
    let mut i = 2 + hashes;
    while i < rest.len() {
        let closing =
            rest[i] == '"' && rest[i + 1..].iter().take(hashes).filter(|c| **c == '#').count() == hashes;
        if closing {
            return Some(i + 1 + hashes);
        }
        i += 1;
    }
    Some(rest.len())
}

fn char_literal(rest: &[char]) -> usize {
    let end = rest.iter().skip(3).position(|c| *c == '\'');
    end.map_or(1, |at| at + 4)
}

/// The code in which each line of an item under `#[cfg(test)]` is replaced by [`TEST`].
fn without_tests(code: &str) -> String {
    let mut out = Vec::new();
    let mut lines = code.lines();
    while let Some(line) = lines.next() {
        let attribute = line.trim_start();
        if !(attribute.starts_with("#[cfg(test)]") || attribute.starts_with("#[cfg(all(test")) {
            out.push(line.to_owned());
            continue;
        }
        let indent = &line[..line.len() - attribute.len()];
        out.push(TEST.to_string());
        // The item consists of its attributes and everything up to a `;`, or up to a closing brace on a line
        // of its own with the same indentation.
        for line in lines.by_ref() {
            out.push(TEST.to_string());
            let text = line.trim_end_matches(BLANK).trim_end();
            let closed = text.strip_prefix(indent).is_some_and(|t| matches!(t, "}" | "};" | ")" | ");"));
            let whole =
                !text.trim_start().starts_with("#[") && text.strip_prefix(indent).is_some_and(one_line_item);
            if closed || whole {
                break;
            }
        }
    }
    out.join("\n")
}

fn one_line_item(text: &str) -> bool {
    !text.starts_with([' ', '\t']) && (text.ends_with(';') || text.ends_with(','))
        || text.ends_with('}') && text.contains('{')
}

fn blank_all(code: &str) -> String {
    code.lines().map(|_| TEST.to_string()).collect::<Vec<_>>().join("\n")
}

/// Only the lines that [`without_tests`] replaced.
fn only_tests(code: &str, shipped: &str) -> String {
    let keep =
        |(line, shipped): (&str, &str)| if shipped.contains(TEST) { line.to_owned() } else { String::new() };
    code.lines().zip(shipped.lines()).map(keep).collect::<Vec<_>>().join("\n")
}

/// The lines that contain `word` as a whole word. If `word` ends in `!`, it is a macro call.
fn lines_with(code: &str, word: &str) -> Vec<usize> {
    positions(code, word).into_iter().map(|at| line_of(code, at)).collect()
}

fn positions(code: &str, word: &str) -> Vec<usize> {
    let inside = |c: char| c.is_alphanumeric() || c == '_';
    let whole = |at: usize| {
        let before = code[..at].chars().next_back().is_some_and(inside);
        let after = code[at + word.len()..].chars().next().is_some_and(inside);
        !before && (!after || !word.ends_with(inside))
    };
    code.match_indices(word).map(|(at, _)| at).filter(|at| whole(*at)).collect()
}

fn line_of(code: &str, at: usize) -> usize {
    code[..at].matches('\n').count() + 1
}

/// The first names after a root such as `crate::`. Resolves groups like `{a, b::c}`, and leaves out calls of
/// the crate's own macros.
fn names_after(code: &str, root: &str) -> Vec<(usize, String)> {
    let mut names = Vec::new();
    for at in positions(code, root) {
        first_names(code, at + root.len(), &mut names);
    }
    names
}

fn first_names(code: &str, at: usize, names: &mut Vec<(usize, String)>) {
    let word = |text: &str| text.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect::<String>();
    let rest = &code[at..];
    if let Some(group) = rest.strip_prefix('{') {
        let mut depth = 0;
        let mut fresh = true; // at the beginning of one element of the group itself
        for (i, c) in group.char_indices() {
            match c {
                '{' => depth += 1,
                '}' if depth == 0 => break,
                '}' => depth -= 1,
                ',' if depth == 0 => fresh = true,
                c if c.is_whitespace() => {}
                c if fresh && depth == 0 => {
                    let name = if c == '*' { "*".to_owned() } else { word(&group[i..]) };
                    names.push((line_of(code, at + 1 + i), name));
                    fresh = false;
                }
                _ => {}
            }
        }
        return;
    }
    let name = if rest.starts_with('*') { "*".to_owned() } else { word(rest) };
    if !rest[name.len()..].starts_with('!') {
        names.push((line_of(code, at), name));
    }
}

// ───────── tests of the rules

/// The violations in a file with this name and body that is correct otherwise.
fn findings(path: &str, body: &str) -> Vec<String> {
    let found = check(path, &format!("//! Header.\n{body}\n"));
    found.into_iter().map(|f| f.strip_prefix(path).unwrap().to_owned()).collect()
}

#[track_caller]
fn assert_one(path: &str, body: &str, expected: &str) {
    let found = findings(path, body);
    let body = body.get(..200).unwrap_or(body);
    assert!(found.len() == 1 && found[0].contains(expected), "{path} {body:?}: {found:?}, not {expected:?}");
}

#[track_caller]
fn assert_none(path: &str, body: &str) {
    assert_eq!(findings(path, body), [""; 0], "{path} {body:?}");
}

#[test]
fn features_use_only_the_internal_interface() {
    let reaching = [
        "use crate::{Result, log::Log};",
        "use crate::format::{record::Batch, segment::Segment};",
        "use crate::store::Attachment;",
        "fn f() { partition.log()?.log_end() }",
        "fn f() { self.topic.inner.env.check_process() }",
        "fn f() { partition.topic()\n    .inner.config() }",
        "fn f() { to.inner.env.root }",
    ];
    for body in reaching {
        assert_one("src/features/events/read.rs", body, "reaches into the core");
        assert_one("src/features/timers/mod.rs", body, "reaches into the core");
        assert_none("src/ops/archive/capture.rs", body);
    }
    assert_none("src/features/events/read.rs", "fn f() { self.inner.partition.opened()?.log_end() }");
}

#[test]
fn the_rules_for_versions_replays_and_space_stay_in_the_log() {
    assert_one("src/features/timers/mod.rs", "fn f() { compaction.exchanges() }", "compare a LogVersion");
    assert_one("src/features/events/heads.rs", "struct End(LogId);", "compare a LogVersion");
    assert_one("src/client/txn/follow.rs", "fn f(item: CursorItem) {}", "use a Replay");
    assert_none("src/topic/range.rs", "fn f(item: CursorItem, id: LogId) {}");
    assert_one("src/ops/archive/held.rs", "fn f() { env.space.quota.hold() }", "use Space::claim");
    assert_none("src/ops/archive/held.rs", "fn f() { env.space.hold_deleted() }");
    assert_none("src/store/space.rs", "fn f() { env.space.quota.used() }");
}

#[test]
fn unsafe_and_files_stay_in_their_modules() {
    assert_one("src/log/mod.rs", "fn f() { unsafe { g() } }", "unsafe outside");
    assert_one("src/log/mod.rs", "#[cfg(test)]\nmod tests {\n    unsafe fn f() {}\n}", "unsafe outside");
    assert_none("src/disk/mmap.rs", "unsafe fn f() {}");
    assert_none("src/log/mod.rs", "#![deny(unsafe_code)]\n// unsafe\nconst S: &str = r#\"unsafe \"x\" \"#;");
    assert_one("src/log/mod.rs", "use std::fs::File;", "std::fs outside");
    assert_one("src/log/mod.rs", "use std::{\n    fs,\n    io,\n};", ":3: std::fs outside");
    assert_one("src/log/mod.rs", "use crate::base::sys::fs::open;", "sys::fs outside");
    assert_none("src/disk/real/mod.rs", "use std::fs::File;\nuse crate::base::sys::fs::open;");
    assert_none("src/base/sys/unix/fs.rs", "use std::fs::File;\nunsafe fn f() {}");
    assert_none("src/log/mod.rs", "use std::io;\n#[cfg(test)]\nmod tests {\n    use std::fs;\n}");
    assert_none("tests/x.rs", "use std::fs;\nunsafe fn f() {}");
}

#[test]
fn only_sys_names_an_operating_system() {
    let named = [
        "use rustix::fs::fdatasync;",
        "use std::{io, os::fd::AsFd};",
        "const E: i32 = libc::EIO;",
        "#[cfg(not(windows))]\nfn f() {}",
        "#[cfg_attr(\n    target_os = \"linux\",\n    inline\n)]\nfn f() {}",
        "const U: bool = cfg!(unix);",
    ];
    for body in named {
        assert_one("src/disk/real/mod.rs", body, "named outside base/sys/");
        assert_one("src/bin/logstead/main.rs", body, "named outside base/sys/");
        assert_none("src/base/sys/unix/fs.rs", body);
        assert_none("src/disk/tests.rs", body);
    }
    assert_none("src/features/stream/mod.rs", "#[cfg(feature = \"stream\")]\nmod windows;");
}

#[test]
fn what_is_unfinished_is_found() {
    assert_one("src/log/mod.rs", "fn f() { todo!() }", "todo! left behind");
    assert_one("tests/x.rs", "fn f() { unimplemented!(\"x\") }", "unimplemented! left behind");
    assert_one("examples/x.rs", "fn f() { dbg!(1); }", "dbg! left behind");
    assert_none("src/log/mod.rs", "// todo!\nconst S: &str = \"dbg!\";\nfn f() { my_todo!() }");
    assert_one("src/log/mod.rs", "    // let x = f();", "commented-out");
    assert_one("src/log/mod.rs", "// if x {", "commented-out");
    assert_one("src/log/mod.rs", "    // }", "commented-out");
    assert_none("src/log/mod.rs", "// The end moves last;\n/// let x = f();\n//! a { b }\n// (see there)");
}

#[test]
fn lines_that_are_too_long_are_found() {
    assert_one("src/log/mod.rs", &format!("// {}", "x".repeat(118)), "121 columns");
    assert_none("src/log/mod.rs", &format!("// {}", "ä".repeat(117)));
    assert_none("src/log/mod.rs", &format!("const S: &str = \"{}\";", "x".repeat(200)));
}

#[test]
fn every_file_says_what_it_is() {
    assert_eq!(check("src/log/mod.rs", "fn f() {}\n"), ["src/log/mod.rs:1: no doc comment (//!) at the top"]);
    assert_eq!(check("tests/x.rs", "// A test.\n").len(), 1);
    assert_eq!(check("fuzz/fuzz_targets/x.rs", "#![no_main]\n//! Batches.\n"), [""; 0]);
    assert_eq!(check("src/log/tests.rs", "use super::*;\n"), [""; 0]);
}

#[test]
fn tests_do_not_sleep() {
    assert_one("tests/x.rs", "fn f() { std::thread::sleep(d); }", ":2: a test sleeps");
    assert_one("src/log/tests.rs", "fn f() { thread::sleep(d); }", "a test sleeps");
    assert_one(
        "src/log/mod.rs",
        "#[cfg(test)]\nmod tests {\n    fn f() { thread::sleep(d) }\n}",
        ":4: a test",
    );
    assert_none("src/log/mod.rs", "fn wait() { thread::sleep(d) }");
    assert_none("tests/x.rs", "// thread::sleep\nconst S: &str = \"thread::sleep\";");
}

#[test]
fn the_lexer_tells_code_from_text() {
    let hidden = |text| blank(text, Blank::StringsAndComments).replace(BLANK, "");
    assert_eq!(hidden("a /* b /* c */ d */ e // f\ng"), "a  e \ng");
    assert_eq!(hidden(r#"a("b\"c", 'd', '\'', '"') e"#), "a(, , , ) e");
    assert_eq!(hidden(r###"a r#"b"c"# br"d" for"x""###), "a  b for");
    assert_eq!(hidden("fn f<'a>(x: &'a str, y: &'static str)"), "fn f<'a>(x: &'a str, y: &'static str)");
    assert_eq!(hidden("r#type '\\u{1F}' b'\\n' x"), "r#type  b x");
    assert_eq!(hidden("\"a\\\nb\" c"), "\n c");
}

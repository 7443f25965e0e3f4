//! The order of the folders of `src/`, and of the modules inside them. An import must point to an earlier place.

use super::{assert_none, assert_one, line_of, module_of, positions};

/// The folders in their order. Where a folder lists rows of modules, a module imports only from earlier rows.
const FOLDERS: &[(&str, &[&[&str]])] = &[
    ("base", &[]),
    ("disk", &[]),
    ("format", &[&["record"], &["segment", "key_runs", "cipher"]]),
    ("log", &[]),
    ("topic", &[]),
    ("client", &[&["group", "txn"], &["producer", "consumer"]]),
    ("store", &[]),
    ("wall", &[]),
    (
        "features",
        &[
            &["codec"],
            &["hashes"],
            &["handlers", "state"],
            &["typed"],
            &["pool", "timers", "encryption"],
            &["stream", "catch_up"],
            &["events"],
            &["forgetting"],
        ],
    ),
    ("ops", &[&["archive"], &["inspect"], &["inbox", "shell"], &["fuzzing"]]),
    ("bin", &[]),
];

/// These modules only convert bytes, so they import no other folder than `base`.
const CONVERTERS: [&str; 2] = ["format/record", "features/codec"];

/// These folders may import what `lib.rs` exports. The others must name the module that defines an item.
const ABOVE_THE_STORE: [&str; 2] = ["features", "ops"];

/// A folder, or one of its listed modules.
#[derive(PartialEq)]
struct Place {
    folder: usize,
    row: Option<usize>,
    name: String,
}

impl Place {
    fn of(path: &[&str]) -> Option<Place> {
        let folder = FOLDERS.iter().position(|(name, _)| Some(name) == path.first())?;
        let (name, rows) = FOLDERS[folder];
        let Some(module) = path.get(1).filter(|module| !rows.is_empty() && **module != "self") else {
            return Some(Place { folder, row: None, name: name.to_owned() });
        };
        let row = rows.iter().position(|row| row.contains(module))?;
        Some(Place { folder, row: Some(row), name: format!("{name}/{module}") })
    }

    /// `lib.rs` exports the public modules without their folder.
    fn of_export(module: &str) -> Option<Place> {
        ABOVE_THE_STORE.iter().find_map(|folder| Place::of(&[folder, module]))
    }

    fn may_import(&self, other: &Place) -> bool {
        if CONVERTERS.contains(&self.name.as_str()) {
            return other == self || other.name == "base";
        }
        other == self || (other.folder, other.row) < (self.folder, self.row)
    }
}

pub(super) struct Import<'c> {
    pub(super) line: usize,
    /// From the root of the crate. It begins with `super` if it leaves the crate.
    path: Vec<&'c str>,
}

impl Import<'_> {
    pub(super) fn is_from(&self, module: &[&str]) -> bool {
        self.path.starts_with(module)
    }
}

/// Returns the paths in the code of this module that begin with `crate` or `super`, except the calls of macros.
pub(super) fn imports<'c>(module: &[&'c str], code: &'c str) -> Vec<Import<'c>> {
    let mut found = Vec::new();
    for at in ["crate::", "super::"].iter().flat_map(|root| positions(code, root)) {
        if !code[..at].ends_with("::") {
            read_tree(code, at, module.to_vec(), &mut found);
        }
    }
    found
}

/// Adds each path of the `use` tree at `at`, which continues `path`. Returns where the tree ends.
fn read_tree<'c>(code: &'c str, at: usize, mut path: Vec<&'c str>, found: &mut Vec<Import<'c>>) -> usize {
    let rest = code[at..].trim_start();
    let mut at = code.len() - rest.len();
    if rest.starts_with('{') {
        while !code[at..].starts_with('}') {
            at = read_tree(code, at + 1, path.clone(), found);
            at += code[at..].find([',', '}']).unwrap();
        }
        return at + 1;
    }
    let name = rest.split(|c: char| !c.is_alphanumeric() && c != '_' && c != '*').next().unwrap();
    match name {
        "crate" => path.clear(),
        "super" if path.last().is_some_and(|last| *last != "super") => drop(path.pop()),
        _ => path.push(name),
    }
    let end = at + name.len();
    if code[end..].starts_with("::") {
        return read_tree(code, end + "::".len(), path, found);
    }
    let follows_last_comma = rest.starts_with('}');
    let is_exported_macro = path.len() == 1 && code[end..].starts_with('!');
    if !follows_last_comma && !is_exported_macro {
        found.push(Import { line: line_of(code, at), path });
    }
    end
}

pub(super) fn check(file: &str, shipped: &str, say: &mut impl FnMut(usize, String)) {
    let module = module_of(file);
    // `lib.rs` sees all. The command is a crate of its own, so the compiler limits it to the exports.
    if module.is_empty() || module[0] == "bin" {
        return;
    }
    let Some(own) = Place::of(&module) else {
        return say(1, format!("{} has no layer: give it one in tests/tidy/layers.rs", module.join("/")));
    };
    let may_use_exports = ABOVE_THE_STORE.contains(&module[0]) && !CONVERTERS.contains(&own.name.as_str());
    for Import { line, path } in imports(&module, shipped) {
        let first = path[0];
        match Place::of(&path).or_else(|| Place::of_export(first)) {
            Some(other) if own.may_import(&other) => {}
            Some(other) => say(line, format!("{} may not import {}", own.name, other.name)),
            None if first == "super" => say(line, "more super:: than layers".into()),
            None if may_use_exports => {}
            None => say(line, format!("crate::{first} is no module: import it from the module it lives in")),
        }
    }
}

#[test]
fn imports_that_point_up_are_found() {
    assert_one("src/format/record/mod.rs", "use crate::log::Log;", ":2: format/record may not import log");
    assert_one("src/format/record/mod.rs", "use crate::disk::File;", "may not import disk");
    assert_one("src/disk/real/mod.rs", "use crate::format::record::varint;", "may not import format/record");
    assert_one("src/base/error/mod.rs", "use crate::format::record::X;", "base may not import format/record");
    assert_one(
        "src/log/mod.rs",
        "use crate::{\n    base::{a, b},\n    topic::{store},\n};",
        ":4: log may not",
    );
    assert_one("src/log/mod.rs", "fn f() -> crate::store::Store {}", "may not import store");
    assert_one("src/log/mod.rs", "fn f() { crate::store::open::<u8>() }", "may not import store");
    assert_one("src/log/mod.rs", "pub(in crate::topic) fn f() {}", "may not import topic");
    assert_one("src/log/mod.rs", "use super::topic::Catalog;", "may not import topic");
    assert_one("src/log/compact/plan.rs", "use super::super::super::store::X;", "may not import store");
    assert_one(
        "src/log/flush.rs",
        "use super::super::{disk::S as T, client::group::G};",
        "import client/group",
    );
    assert_one("src/log/flush.rs", "use super::super::super::x;", "more super::");
    assert_one("src/log/mod.rs", "use crate::Store;", "crate::Store is no module");
    assert_one("src/log/mod.rs", "use crate::*;", "crate::* is no module");
    assert_one("src/attic/mod.rs", "", "attic has no layer");
    let after_tests = "#[cfg(test)]\nmod tests {\n    use crate::store::S;\n}\nuse crate::topic::T;";
    assert_one("src/log/mod.rs", after_tests, ":6: log may not import topic");
    assert_one("src/log/mod.rs", "#[cfg(test)]\nmod tests;\nuse crate::topic::T;", ":4: log");
    assert_one("src/log/mod.rs", "#[cfg(test)]\nfn f() {\n    g();\n}\nuse crate::topic::T;", ":6: log");
}

#[test]
fn the_modules_of_a_folder_keep_their_order() {
    assert_one(
        "src/client/producer/lane.rs",
        "use crate::client::consumer::Fetch;",
        "import client/consumer",
    );
    assert_one("src/client/txn/mod.rs", "use super::producer::Producer;", "may not import client/producer");
    assert_one("src/features/state/mod.rs", "use crate::events::Events;", "may not import features/events");
    assert_one("src/features/codec/mod.rs", "use crate::Store;", "crate::Store is no module");
    assert_one("src/features/attic.rs", "", "features/attic has no layer");
    assert_none("src/client/producer/lane.rs", "use crate::client::{producer::Queue, txn::Slot};");
}

#[test]
fn imports_that_point_down_are_fine() {
    assert_none(
        "src/log/flush.rs",
        "use crate::{base::error::Result, format::segment::Segment};\nuse super::append::Append;",
    );
    assert_none("src/log/flush.rs", "use crate::log::bell::Bell;\nuse super::super::disk::File;");
    assert_none("src/log/mod.rs", "#[cfg(test)]\nmod tests {\n    use crate::store::Store;\n}");
    assert_none("src/log/tests.rs", "use crate::store::Store;");
    assert_none("src/base/error/mod.rs", "use crate::base::types::Offset;");
    assert_none("src/lib.rs", "pub use crate::store::Store;");
    assert_none("src/features/events/mod.rs", "use crate::Store;");
    assert_none("src/log/mod.rs", "// crate::store is above\nfn f() { g(\"crate::store\"); }");
    assert_none("src/log/mod.rs", "crate::ensure!(x);");
    assert_none("src/log/mod.rs", "/// See [`crate::store::Store`].\nfn f() {}");
}

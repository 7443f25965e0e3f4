//! The private names of the log that features use. `wall.txt` lists them, and may only shrink.

use std::collections::BTreeSet;

use super::positions;
use super::structure::{modules, paths_in};

pub(super) const CORE: [&str; 6] = ["disk", "format", "log", "topic", "client", "store"];

/// The public types whose private methods a feature can call. The others come from `wall`.
const HANDLES: [&str; 14] = [
    "Consumer",
    "Gap",
    "Group",
    "GroupMetadata",
    "Headers",
    "Partition",
    "Producer",
    "Record",
    "RecordRef",
    "Records",
    "SharedRecord",
    "Store",
    "Topic",
    "Transaction",
];

fn first_word(text: &str) -> &str {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default()
}

/// Returns the type, the name and the visibility of each function. The type is empty outside of an `impl`.
fn functions(code: &str) -> Vec<(&str, &str, &str)> {
    let mut found = Vec::new();
    let mut owner = "";
    for line in code.lines() {
        if line.starts_with("impl") {
            owner = first_word(line.trim_end_matches(" {").rsplit(' ').next().unwrap_or_default());
        } else if line.starts_with('}') {
            owner = "";
        }
        if let Some((before, after)) = line.split_once("fn ") {
            found.push((owner, first_word(after), before.split_whitespace().next().unwrap_or_default()));
        }
    }
    found
}

/// Without types, a call is known only by its name. So a method counts unless a function outside of the log, or a
/// public one, has the same name.
fn used_names() -> BTreeSet<String> {
    let modules = modules();
    let exports = paths_in(&modules[&vec!["wall".to_owned()]]);
    let mut names = BTreeSet::from_iter(exports.into_iter().map(|(name, _)| name));
    let mut features = String::new();
    let mut private = Vec::new();
    let mut others = BTreeSet::new();
    for (module, code) in &modules {
        let folder = module.first().map_or("", String::as_str);
        if folder == "features" {
            features.push_str(code);
        }
        for (owner, name, visibility) in functions(code) {
            if ["base", "features"].contains(&folder)
                || visibility == "pub" && !["ops", "bin"].contains(&folder)
            {
                others.insert(name);
            } else if visibility == "pub(crate)" && (HANDLES.contains(&owner) || names.contains(owner)) {
                private.push(name);
            }
        }
    }
    let is_called = |name: &&str| {
        features.contains(&format!(".{name}("))
            || positions(&features, name).iter().any(|at| features[..*at].ends_with("::"))
    };
    let methods = private.into_iter().filter(|name| !others.contains(name)).filter(is_called);
    names.extend(methods.map(|name| format!("{name}()")));
    names
}

#[test]
fn features_use_only_the_listed_names_of_the_log() {
    let listed = BTreeSet::from_iter(include_str!("wall.txt").split_whitespace().map(str::to_owned));
    let used = used_names();
    let new = Vec::from_iter(used.difference(&listed));
    assert!(
        new.is_empty(),
        "features may not use {new:?}: build on the public API, or on a name in wall.txt"
    );
    let unused = Vec::from_iter(listed.difference(&used));
    assert!(unused.is_empty(), "remove {unused:?} from wall.txt");
}

#[test]
fn a_method_is_found_with_its_type() {
    let code = "impl<'a> Record<'a> {\n    pub(crate) async fn sent(&self) {}\n}\nfn free() {}";
    assert_eq!(functions(code), [("Record", "sent", "pub(crate)"), ("", "free", "")]);
}

#[test]
fn the_log_names_no_feature_above_it() {
    let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    for file in CORE.iter().chain(&["base", "wall"]).flat_map(|folder| super::rust_files(&root.join(folder)))
    {
        let text = std::fs::read_to_string(&file).unwrap();
        for feature in ["cli", "database", "events", "stream"] {
            assert!(
                !text.contains(&format!("feature = \"{feature}\"")),
                "{} names {feature}",
                file.display()
            );
        }
    }
}

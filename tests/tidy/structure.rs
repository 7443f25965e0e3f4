//! Rules about several files of `src/` together.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs;
use std::path::Path;

use super::{Blank, blank, module_of, name_in, positions, rust_files, without_tests};

/// The path of a module or an item, from the root of its crate.
type ItemPath = Vec<String>;

/// The code of each module, without comments, strings and tests.
pub(super) fn modules() -> BTreeMap<ItemPath, String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let read = |file: &Path| {
        let name = name_in(root, file);
        let path: ItemPath =
            module_of(&name).into_iter().filter(|part| *part != "main").map(str::to_owned).collect();
        let code = without_tests(&blank(&fs::read_to_string(file).unwrap(), Blank::StringsAndComments));
        (!path.iter().any(|part| part == "tests")).then_some((path, code))
    };
    rust_files(&root.join("src")).iter().filter_map(|file| read(file)).collect()
}

/// Returns the paths in a `use` tree, each with the name under which it is imported.
fn expand(prefix: &str, tree: &str) -> Vec<(String, ItemPath)> {
    let Some((before, group)) = tree.split_once('{') else {
        let (path, alias) =
            tree.split_once(" as ").map_or((tree, None), |(path, alias)| (path, Some(alias.trim())));
        let path = format!("{prefix}{}", path.trim());
        let path: ItemPath = path.split("::").filter(|part| *part != "self").map(str::to_owned).collect();
        return vec![(alias.map_or_else(|| path.last().unwrap().clone(), str::to_owned), path)];
    };
    let (prefix, mut depth) = (format!("{prefix}{}", before.trim()), 0);
    let is_separator = |c: char| {
        depth += i32::from(c == '{') - i32::from(c == '}');
        c == ',' && depth == 0
    };
    let elements = group.trim_end().strip_suffix('}').unwrap().split(is_separator);
    elements
        .filter(|element| !element.trim().is_empty())
        .flat_map(|element| expand(&prefix, element))
        .collect()
}

/// Returns the imports of a module, and the other paths in its code. These have no name.
pub(super) fn paths_in(code: &str) -> Vec<(String, ItemPath)> {
    let (mut paths, mut rest, mut end) = (Vec::new(), String::new(), 0);
    for at in positions(code, "use").into_iter().filter(|at| code[*at..].starts_with("use ")) {
        rest.push_str(&code[end..at]);
        end = at + code[at..].find(';').unwrap();
        paths.extend(expand("", &code[at + "use ".len()..end]));
    }
    let rest = (rest + &code[end..]).replace("(in crate::", "(in ::");
    let words =
        rest.split(|c: char| !c.is_alphanumeric() && c != '_' && c != ':').filter(|word| word.contains("::"));
    paths.extend(words.map(|word| (String::new(), word.split("::").map(str::to_owned).collect())));
    paths
}

/// Returns the module that defines the item at `path`, which is written in the module `from`.
fn definition(
    all: &BTreeMap<ItemPath, Vec<(String, ItemPath)>>,
    from: &[String],
    path: &[String],
    steps: u8,
) -> ItemPath {
    let mut module = from.to_vec();
    for (i, name) in path.iter().enumerate() {
        let child = [&module[..], &path[i..=i]].concat();
        let imported =
            all.get(&module).into_iter().flatten().find(|(alias, _)| !alias.is_empty() && alias == name);
        match imported {
            _ if name == "crate" => {
                module.truncate(if from.first().is_some_and(|top| top == "bin") { 2 } else { 0 })
            }
            _ if name == "super" => drop(module.pop()),
            _ if all.contains_key(&child) => module = child,
            Some((_, target)) if steps > 0 => {
                return definition(all, &module, &[target, &path[i + 1..]].concat(), steps - 1);
            }
            _ => break,
        }
    }
    module
}

type Imports = BTreeMap<ItemPath, BTreeSet<ItemPath>>;

/// Returns the modules that each module names in its paths, and those that define the items. A module and the modules
/// inside it may use each other, so these imports are left out.
fn imports(modules: &BTreeMap<ItemPath, String>) -> Imports {
    let all =
        &modules.iter().map(|(module, code)| (module.clone(), paths_in(code))).collect::<BTreeMap<_, _>>();
    let of = |(module, paths): (&ItemPath, &Vec<(String, ItemPath)>)| {
        let used =
            paths.iter().flat_map(|(_, path)| [0, 8].map(|steps| definition(all, module, path, steps)));
        let is_apart = |other: &ItemPath| !other.starts_with(module) && !module.starts_with(other);
        (module.clone(), used.filter(is_apart).collect())
    };
    all.iter().map(of).collect()
}

/// Returns the shortest circle of imports through `first`, among those that have no module before it.
fn circle_from(first: &ItemPath, imports: &Imports) -> Option<String> {
    let mut seen = BTreeSet::new();
    let mut chains = VecDeque::from([(first, first.join("::"))]);
    while let Some((module, chain)) = chains.pop_front() {
        for next in imports.get(module).into_iter().flatten() {
            if next == first {
                return Some(chain);
            }
            if next > first && seen.insert(next) {
                chains.push_back((next, format!("{chain} and {}", next.join("::"))));
            }
        }
    }
    None
}

fn circles(modules: &BTreeMap<ItemPath, String>) -> Vec<String> {
    let imports = imports(modules);
    imports.keys().filter_map(|first| circle_from(first, &imports)).collect()
}

#[test]
fn no_imports_form_a_circle() {
    assert_eq!(
        circles(&modules()),
        [""; 0],
        "move what they all need into one of them, or into another file"
    );
}

fn circles_in(files: &[(&str, &str)]) -> Vec<String> {
    let module =
        |(name, code): &(&str, &str)| (name.split("::").map(str::to_owned).collect(), (*code).to_owned());
    circles(&files.iter().map(module).collect())
}

#[test]
fn mutual_imports_are_found_through_groups_paths_and_exports() {
    let found = |a, b| circles_in(&[("m", "pub use a::{A, Old as New};"), ("m::a", a), ("m::b", b)]);
    assert_eq!(found("use super::b::B;", "use crate::m::{self, a::{self, A}};"), ["m::a and m::b"]);
    assert_eq!(found("fn f() { crate::m::b::g() }", "use super::New;"), ["m::a and m::b"]);
    assert_eq!(found("use super::b::B;", "use super::M;\npub(in crate::m::a) fn f() {}"), [""; 0]);
}

#[test]
fn long_circles_are_found_and_those_through_the_module_that_exports_an_item() {
    let long = [("a", "use crate::b::B;"), ("b", "use crate::c::C;"), ("c", "use crate::a::A;")];
    assert_eq!(circles_in(&long), ["a and b and c"]);
    let exported = [("a", "use crate::b::C;"), ("b", "use crate::a::A;\npub use c::C;"), ("b::c", "")];
    assert_eq!(circles_in(&exported), ["a and b"]);
}

#[test]
fn log_has_methods_only_where_it_appends_syncs_and_reads() {
    let modules = modules();
    let files: Vec<_> =
        modules.iter().filter(|(_, code)| code.contains("impl Log {")).map(|(path, _)| path).collect();
    assert!((1..=12).contains(&files.len()), "{files:?}");
    let features = ["compact", "follower", "key_index", "retention"];
    let is_feature = |path: &&ItemPath| path.iter().any(|part| features.contains(&part.as_str()));
    assert!(!files.iter().any(is_feature), "add the method to the type of its feature: {files:?}");
}

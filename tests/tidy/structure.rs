//! Rules about several files of `src/` together.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use super::{Blank, blank, module_of, name_in, positions, rust_files, without_tests};

/// The path of a module or an item, from the root of its crate.
type ItemPath = Vec<String>;

/// The code of each module, without comments, strings and tests.
fn modules() -> BTreeMap<ItemPath, String> {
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
fn paths_in(code: &str) -> Vec<(String, ItemPath)> {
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

/// Returns the pairs of modules that use each other's items, unless one is inside the other.
fn mutual_imports(modules: &BTreeMap<ItemPath, String>) -> Vec<String> {
    let all =
        &modules.iter().map(|(module, code)| (module.clone(), paths_in(code))).collect::<BTreeMap<_, _>>();
    let of = |(module, paths): (&ItemPath, &Vec<(String, ItemPath)>)| -> Vec<_> {
        paths.iter().map(|(_, path)| (module.clone(), definition(all, module, path, 8))).collect()
    };
    let imports: BTreeSet<(ItemPath, ItemPath)> = all.iter().flat_map(of).collect();
    let mutual = imports
        .iter()
        .filter(|(a, b)| a < b && !b.starts_with(a) && imports.contains(&(b.clone(), a.clone())));
    mutual.map(|(a, b)| format!("{} and {}", a.join("::"), b.join("::"))).collect()
}

#[test]
fn no_two_files_import_each_other() {
    assert_eq!(
        mutual_imports(&modules()),
        [""; 0],
        "move what both need into one of them, or into a third file"
    );
}

#[test]
fn mutual_imports_are_found_through_groups_paths_and_exports() {
    let found = |a: &str, b: &str| {
        let files = [("m", "pub use a::{A, Old as New};"), ("m::a", a), ("m::b", b)];
        mutual_imports(
            &files
                .map(|(name, code)| (name.split("::").map(str::to_owned).collect(), code.to_owned()))
                .into(),
        )
    };
    assert_eq!(found("use super::b::B;", "use crate::m::{self, a::{self, A}};"), ["m::a and m::b"]);
    assert_eq!(found("fn f() { crate::m::b::g() }", "use super::New;"), ["m::a and m::b"]);
    assert_eq!(found("use super::b::B;", "use super::M;\npub(in crate::m::a) fn f() {}"), [""; 0]);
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

//! Checks that the pages name only commands that the program `logstead` has. The names come from its source, because
//! a plain `cargo test` does not build it.

use std::collections::BTreeSet;

use super::{Page, files, read, root};

/// The options that can stand before the name of a command, and have a value.
const OPTIONS_WITH_A_VALUE: [&str; 4] = ["-d", "--dir", "--key-file", "--wait"];

#[test]
fn the_pages_name_only_commands_that_exist() {
    let known = commands();
    let mut found = Vec::new();
    for path in files(root(), "md") {
        let name = path.strip_prefix(root()).unwrap().to_str().unwrap();
        found.extend(faults(&read(name), &known).iter().map(|fault| format!("{name}:{fault}")));
    }
    assert!(found.is_empty(), "\n{}", found.join("\n"));
}

#[test]
fn an_unknown_command_is_found_with_its_line() {
    let known = commands();
    for (text, line) in [
        ("`logstead produce`", 1),
        ("Run\n`logstead -d data\n   produce orders`", 2),
        ("`logstead help produce`", 1),
        ("```sh\necho a | logstead --json produce\n```", 2),
        ("```text\n\n$ logstead produce\n```", 3),
    ] {
        assert_eq!(faults(text, &known), [format!("{line}: logstead has no command produce")], "{text:?}");
    }
    let valid = "`logstead` `logstead dead-letters` `logstead -d NEW restore DIR` `logstead help COMMAND` \
        `cargo add logstead --path here`";
    assert_eq!(faults(valid, &known), [""; 0]);
}

/// Returns the names that clap derives from the variants of each `Subcommand`.
fn commands() -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for file in files(&root().join("src"), "rs") {
        for rest in read(file).split("Subcommand)]").skip(1) {
            let body = rest.lines().take_while(|line| *line != "}");
            let items = body.filter_map(|line| line.strip_prefix("    "));
            let variants = items.filter(|item| item.starts_with(char::is_uppercase));
            names.extend(variants.map(|variant| kebab_case(first_name(variant))));
        }
    }
    names
}

fn kebab_case(name: &str) -> String {
    let mut words = String::new();
    for c in name.chars() {
        if c.is_uppercase() && !words.is_empty() {
            words.push('-');
        }
        words.push(c.to_ascii_lowercase());
    }
    words
}

/// Returns the unknown commands in the code of a page, each as `line: fault`.
fn faults(text: &str, known: &BTreeSet<String>) -> Vec<String> {
    let page = Page::read(text);
    let mut code = page.spans;
    for block in page.blocks {
        code.extend((block.line + 1..).zip(block.lines));
    }
    let mut found = Vec::new();
    for (line, text) in code {
        for name in text.trim_start_matches("$ ").split(['|', ';', '&']).filter_map(command_of) {
            if !known.contains(name) {
                found.push(format!("{line}: logstead has no command {name}"));
            }
        }
    }
    found
}

/// Returns the command that a call of `logstead` runs, or asks help for. A placeholder in capitals is not returned.
fn command_of(call: &str) -> Option<&str> {
    let mut words = call.trim_start().strip_prefix("logstead ")?.split_whitespace();
    while let Some(word) = words.next() {
        if OPTIONS_WITH_A_VALUE.contains(&word) {
            words.next();
        } else if word != "help" && !word.starts_with('-') {
            return word.starts_with(char::is_lowercase).then_some(word);
        }
    }
    None
}

fn first_name(text: &str) -> &str {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap()
}

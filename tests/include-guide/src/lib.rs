//! Like `include!`, for a block of Rust code in a Markdown file, or for a recipe.

#![allow(clippy::disallowed_methods, reason = "the macro reads a guide while the tests are compiled")]

use std::path::{Path, PathBuf};

use proc_macro::{TokenStream, TokenTree};

/// `program!("docs/running.md", "fn serve")` expands to the one block of Rust code in that file that contains the
/// text. The path is relative to the crate that is compiled.
#[proc_macro]
pub fn program(arguments: TokenStream) -> TokenStream {
    expand(find_program(arguments))
}

/// `recipe!(outbox)` expands to `examples/recipes/outbox.rs` without its `//!` comment, which `include!` refuses.
#[proc_macro]
pub fn recipe(name: TokenStream) -> TokenStream {
    expand(find_recipe(&name.to_string()))
}

fn expand(found: Result<(PathBuf, String), String>) -> TokenStream {
    let code = match found {
        // The constant makes cargo compile the caller again when the file changes.
        Ok((path, code)) => format!("{code}\nconst _: &str = include_str!({path:?});"),
        Err(why) => format!("compile_error!({why:?});"),
    };
    code.parse().expect("Rust code consists of tokens")
}

fn read(file: &str) -> Result<(PathBuf, String), String> {
    let root = std::env::var("CARGO_MANIFEST_DIR").map_err(|error| format!("CARGO_MANIFEST_DIR: {error}"))?;
    let path = Path::new(&root).join(file);
    let text = std::fs::read_to_string(&path).map_err(|error| format!("{file}: {error}"))?;
    Ok((path, text))
}

fn find_recipe(name: &str) -> Result<(PathBuf, String), String> {
    let (path, text) = read(&format!("examples/recipes/{name}.rs"))?;
    let code = Vec::from_iter(text.lines().skip_while(|line| line.starts_with("//!")));
    Ok((path, code.join("\n")))
}

fn find_program(arguments: TokenStream) -> Result<(PathBuf, String), String> {
    let strings = Vec::from_iter(arguments.into_iter().filter_map(|token| match token {
        TokenTree::Literal(literal) => Some(literal.to_string().trim_matches('"').to_owned()),
        _ => None,
    }));
    let [file, marker] = &strings[..] else {
        return Err("expected a path and a text of the program".to_owned());
    };
    let (path, text) = read(file)?;
    // The rest of the opening line has attributes, such as `no_run`.
    let blocks =
        text.split("\n```rust").skip(1).filter_map(|rest| rest.split_once('\n')?.1.split_once("\n```"));
    let matching = Vec::from_iter(blocks.map(|(code, _)| code).filter(|code| code.contains(marker.as_str())));
    let [code] = matching[..] else {
        return Err(format!("{file} has {} programs with {marker:?}, not one", matching.len()));
    };
    Ok((path, code.to_owned()))
}

//! Like `include!`, for a block of Rust code in a Markdown file.

#![allow(clippy::disallowed_methods, reason = "the macro reads a guide while the tests are compiled")]

use std::path::Path;

use proc_macro::{TokenStream, TokenTree};

/// `program!("docs/cookbook.md", "struct Table")` expands to the one block of Rust code in that file that contains the
/// text. The path is relative to the crate that is compiled.
#[proc_macro]
pub fn program(arguments: TokenStream) -> TokenStream {
    let code = find_program(arguments).unwrap_or_else(|why| format!("compile_error!({why:?});"));
    code.parse().expect("a block of Rust code consists of tokens")
}

fn find_program(arguments: TokenStream) -> Result<String, String> {
    let strings = Vec::from_iter(arguments.into_iter().filter_map(|token| match token {
        TokenTree::Literal(literal) => Some(literal.to_string().trim_matches('"').to_owned()),
        _ => None,
    }));
    let [file, marker] = &strings[..] else {
        return Err("expected a path and a text of the program".to_owned());
    };
    let root = std::env::var("CARGO_MANIFEST_DIR").map_err(|error| format!("CARGO_MANIFEST_DIR: {error}"))?;
    let path = Path::new(&root).join(file);
    let text = std::fs::read_to_string(&path).map_err(|error| format!("{file}: {error}"))?;
    // The rest of the opening line has attributes, such as `no_run`.
    let blocks =
        text.split("\n```rust").skip(1).filter_map(|rest| rest.split_once('\n')?.1.split_once("\n```"));
    let matching = Vec::from_iter(blocks.map(|(code, _)| code).filter(|code| code.contains(marker.as_str())));
    let [code] = matching[..] else {
        return Err(format!("{file} has {} programs with {marker:?}, not one", matching.len()));
    };
    // The constant makes cargo compile the caller again when the guide changes.
    Ok(format!("{code}\nconst _: &str = include_str!({path:?});"))
}

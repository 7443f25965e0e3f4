//! The `main` of each recipe runs. Where it keeps a user's data, it also works on the directory of its first run.

/// Takes the place of the crate `tempfile` in a recipe, as a path of the user's does.
mod same_dir {
    use std::rc::Rc;

    use tempfile::TempDir;

    pub(super) fn tempdir() -> std::io::Result<Rc<TempDir>> {
        // Each test has a thread of its own.
        thread_local! {
            static DIR: Rc<TempDir> = Rc::new(tempfile::tempdir().unwrap());
        }
        Ok(DIR.with(Rc::clone))
    }
}

/// Makes a test of each recipe, which runs it this often on one directory.
macro_rules! recipes {
    ($($name:ident: $runs:literal;)*) => {
        $(mod $name {
            #[allow(unused_imports, reason = "some recipes have their store in memory")]
            use super::same_dir as tempfile;

            include_guide::recipe!($name);

            #[test]
            fn runs() {
                for _ in 0..$runs {
                    main().unwrap();
                }
            }
        })*

        const TESTED: &[&str] = &[$(stringify!($name)),*];
    };
}

recipes! {
    age_limit: 1;
    async_subscription: 1;
    changing_events: 1;
    emails: 1;
    erase_customer: 1;
    import: 1;
    job_queue: 2;
    jobs_with_ids: 2;
    order_saga: 1;
    outbox: 1;
    repeating_job: 2;
    second_process: 1;
    shard_logs: 2;
    small_memory: 2;
    tokio_service: 2;
    upload_buffer: 2;
    view_indexes: 1;
}

#[test]
fn each_recipe_has_a_test_a_command_and_a_row_in_the_index() {
    let folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/recipes");
    for file in folder.read_dir().unwrap() {
        let file = file.unwrap().file_name().into_string().unwrap();
        assert!(TESTED.contains(&file.trim_end_matches(".rs")), "{file} has no test");
        assert!(include_str!("../../../Cargo.toml").contains(&format!("recipes/{file}")), "{file}");
        assert!(include_str!("../../../examples/README.md").contains(&format!("(recipes/{file})")), "{file}");
    }
}

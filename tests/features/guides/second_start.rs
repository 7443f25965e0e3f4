//! The `main` of a recipe works again on the directory that its first run has left.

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

/// Makes a test of each program.
macro_rules! run_twice {
    ($($name:ident: $program:item)*) => {$(
        mod $name {
            use super::same_dir as tempfile;

            $program

            #[test]
            fn works_at_a_second_start() {
                for _ in 0..2 {
                    main().unwrap();
                }
            }
        }
    )*};
}

run_twice! {
    job_queue: include_guide::program!("docs/cookbook.md", "fn start_workers(store");
    jobs_with_ids: include_guide::program!("docs/cookbook.md", "struct JobBook");
    shards: include_guide::program!("docs/cookbook.md", "let shards");
}

//! Runs kubectl against the tables, with one server per table.

/// The sorted names of the files in `tables`.
fn table_files() -> Vec<String> {
    let entries = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tables")).unwrap();

    let mut names = Vec::new();
    for entry in entries {
        names.push(entry.unwrap().file_name().to_string_lossy().into_owned());
    }
    names.sort();
    names
}

fn table_of(test: &str) -> &str {
    test.strip_prefix("slow_").unwrap_or(test)
}

/// Defines a test for each table, and one that checks that the list is complete.
macro_rules! tables {
    ($($name:ident),* $(,)?) => {
        $(
            #[test]
            fn $name() {
                svcnet_conformance::run_table(table_of(stringify!($name)));
            }
        )*

        #[test]
        fn every_table_is_run() {
            let mut listed = [$(format!("{}.txt", table_of(stringify!($name)))),*];
            listed.sort_unstable();

            assert_eq!(table_files(), listed);
        }
    };
}

tables! {
    access,
    slow_clients,
    gateway,
    slow_look,
    slow_networking,
    slow_objects,
    slow_patches,
    slow_services,
    services_dual,
    storage,
    slow_watch,
    workloads,
}

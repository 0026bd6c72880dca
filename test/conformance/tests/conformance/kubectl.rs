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

/// Defines a test for each table, and one that checks that the list is complete.
macro_rules! tables {
    ($($name:ident),* $(,)?) => {
        $(
            #[test]
            fn $name() {
                svcnet_conformance::run_table(stringify!($name));
            }
        )*

        #[test]
        fn every_table_is_run() {
            let mut listed = [$(concat!(stringify!($name), ".txt")),*];
            listed.sort_unstable();

            assert_eq!(table_files(), listed);
        }
    };
}

tables! {
    access,
    clients,
    gateway,
    look,
    networking,
    objects,
    patches,
    services,
    services_dual,
    storage,
    watch,
    workloads,
}

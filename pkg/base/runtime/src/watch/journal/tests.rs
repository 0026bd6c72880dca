use std::fs;
use std::path::Path;

use super::*;
use crate::cache::Cache;

async fn journal_in(dir: &Path, objects: &[(&str, u32)]) -> Journal {
    let cache = Cache::unmanaged(dir.into(), dir.into());
    let mut journal = Journal::new(cache.file("numbers"));
    let objects = objects
        .iter()
        .map(|(key, value)| (key.to_string(), Arc::new(*value)));
    journal.reset(objects.collect()).await;
    journal
}

fn replayed(dir: &Path) -> Option<Vec<u32>> {
    replay(&dir.join("numbers")).ok().flatten()
}

fn replay_text(dir: &Path, text: &str) -> Option<Vec<u32>> {
    fs::write(dir.join("numbers"), text).unwrap();
    replayed(dir)
}

fn file_size(dir: &Path) -> u64 {
    fs::metadata(dir.join("numbers")).unwrap().len()
}

#[tokio::test]
async fn a_crash_at_any_byte_leaves_an_earlier_state_or_none() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("numbers");
    assert_eq!(replayed(dir.path()), None);

    let mut journal = journal_in(dir.path(), &[("a", 1), ("b", 2)]).await;
    let listed_bytes = fs::read(&path).unwrap().len();
    journal.apply("c", &3u32);
    journal.apply("a", &10u32);
    journal.delete("b");

    let content = fs::read(&path).unwrap();
    let mut states = Vec::new();
    for length in 1..=content.len() {
        fs::write(&path, &content[..length]).unwrap();
        let state = replayed(dir.path());
        assert_eq!(state.is_some(), length >= listed_bytes, "{length} bytes");
        if let Some(state) = state {
            states.push(state);
        }
    }
    states.dedup();
    assert_eq!(states, [vec![1, 2], vec![1, 2, 3], vec![10, 2, 3], vec![10, 3]]);
}

#[test]
fn damage_that_hides_a_change_makes_a_journal_unusable() {
    let dir = tempfile::tempdir().unwrap();

    for text in [
        "#1\n+a 1\n-\0\0\0b\n+c 3\n",
        "+a {\"torn+b 2\n",
        "+a 1\n?\n",
        "+a \"text\"\n",
        "\0\0",
    ] {
        assert_eq!(replay_text(dir.path(), text), None, "{text:?}");
    }
    assert_eq!(replay_text(dir.path(), "#1\n+a 1\n\0\0\0"), Some(vec![1]));

    // Earlier releases write no count.
    assert_eq!(replay_text(dir.path(), "+a 1\n+b 2\n-a\n"), Some(vec![2]));
    assert_eq!(replay_text(dir.path(), ""), Some(Vec::new()));
}

#[tokio::test]
async fn outdated_and_deleted_objects_are_removed() {
    let dir = tempfile::tempdir().unwrap();

    let mut journal = journal_in(dir.path(), &[]).await;

    let large = "x".repeat(100_000);
    for _ in 0..50 {
        journal.apply("large", &large);
        journal.compact().await;
        assert!(
            file_size(dir.path()) < SLACK_BYTES + 300_000,
            "{} bytes",
            file_size(dir.path())
        );
    }

    let keys: Vec<String> = (0..2000).map(|number| format!("{number:0100}")).collect();
    let objects: Vec<(&str, u32)> = keys.iter().map(|key| (key.as_str(), 7)).collect();
    let mut journal = journal_in(dir.path(), &objects).await;
    let initial_size = file_size(dir.path());
    for key in &keys[1..] {
        journal.delete(key);
        journal.compact().await;
    }
    assert!(
        file_size(dir.path()) < initial_size / 5,
        "{} of {initial_size} bytes",
        file_size(dir.path())
    );
    assert_eq!(replayed(dir.path()), Some(vec![7]));
}

#[tokio::test(start_paused = true)]
async fn a_journal_that_another_process_replaced_is_discarded() {
    let dir = tempfile::tempdir().unwrap();
    let mut journal = journal_in(dir.path(), &[("a", 1)]).await;
    journal_in(dir.path(), &[("a", 0)]).await;

    journal.apply("a", &2u32);
    assert_eq!(replayed(dir.path()), None);

    journal.maintain().await;
    assert!(journal.is_discarded());
}

//! The owners of the replica count after an update of the subresource `scale`. Kubernetes tracks the write on
//! the Scale, whose only owners are those of the count (`ScaleHandler`).

use serde_json::Value;

use super::owners::{ManagedFieldsEntry, Operation, Owners};
use super::path::Path;
use super::set::Set;
use super::{Writer, cap_update_managers};

/// Transfers the replica count to the writer if it changed. `path` locates it, as in `.spec.replicas`.
pub fn rescale(writer: Writer<'_>, path: &str, live: &Value, new: &mut Value) {
    let names: Vec<&str> = path.split('.').skip(1).collect();
    let old_count = count(live, &names);
    let new_count = count(new, &names);
    let path = Path::fields(&names);
    let mut owners = Owners::of(live).unwrap_or_default();

    // If the count has no owner, the Scale has none either, and its updates are not tracked.
    if old_count != new_count && owners.fields().has_path(&path) {
        let fields: Set = [path].into_iter().collect();
        owners.remove_fields(&|_| &fields, None);

        // A Scale omits zero, so the write removes the field instead of taking it.
        if new_count != 0 {
            let entry = ManagedFieldsEntry {
                fields,
                api_version: writer.kind.api_version(),
                time: Some(writer.now.to_string()),
            };
            let manager = writer.manager(writer.manager, Operation::Update);
            owners.entries.insert(manager, entry);
            cap_update_managers(&mut owners);
        }
    }

    owners.write(new);
}

fn count(object: &Value, path: &[&str]) -> i64 {
    path.iter()
        .fold(object, |value, name| &value[*name])
        .as_i64()
        .unwrap_or_default()
}

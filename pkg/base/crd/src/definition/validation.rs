//! The validation of a definition, with the errors of kube-apiserver in the same order.

use std::collections::BTreeSet;

use serde_json::Value;
use svcnet_api::{FieldError, FieldPath, Fields, names};
use svcnet_schema::{is_validated_format, kind_problem};

use super::defaults::is_status_update;
use super::parsed::{Names, is_established};
use super::versions::{Versions, validate_name};
use super::{approval, conversion, subschemas};

/// Maximum number of short names, of categories and of stored versions. Kubernetes has no limit.
const NAMES_MAX: usize = 128;
/// Warnings are response headers, whose size clients limit.
const WARNINGS_MAX: usize = 64;

/// Validates a definition with defaults, on creation, update or status update. Of the metadata, it checks
/// only what is specific to definitions.
pub fn validate(new: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let accepted = Names::of(&new["status"]["acceptedNames"]);
    let accepted_path = FieldPath::new("status.acceptedNames");

    if old.is_some_and(|old| is_status_update(new, old)) {
        validate_names(&accepted, &accepted_path, &mut errors);
        return errors;
    }

    let spec = &new["spec"];
    let name = new["metadata"].text("name");
    if old.is_none()
        && !name.is_empty()
        && name != format!("{}.{}", spec["names"].text("plural"), spec.text("group"))
    {
        let detail = r#"must be spec.names.plural+"."+spec.group"#;
        errors.push(FieldError::invalid(FieldPath::new("metadata.name"), name, detail));
    }

    match Versions::of(spec, old) {
        Ok(versions) => validate_spec(spec, &versions, &mut errors),
        Err(error) => return vec![error],
    }

    conversion::validate(spec, old, &mut errors);
    if let Some(old) = old {
        validate_immutable(spec, old, &mut errors);
    }

    validate_names(&accepted, &accepted_path, &mut errors);
    validate_stored_versions(new, &mut errors);
    if let Some(error) = approval::validate(new, old) {
        errors.push(error);
    }

    if spec.flag("preserveUnknownFields") {
        let detail = "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in \
                      spec.versions[*].schema instead";
        errors.push(FieldError::invalid(
            FieldPath::new("spec.preserveUnknownFields"),
            true,
            detail,
        ));
    }

    errors
}

/// Reports the formats that `new` introduces and that are not validated.
pub fn warnings(new: &Value, old: Option<&Value>) -> Vec<String> {
    let known: BTreeSet<&str> = old.map(unrecognized_formats).into_iter().flatten().collect();
    let mut warnings = Vec::new();
    for format in unrecognized_formats(new) {
        if known.contains(format) {
            continue;
        }

        let warning = format!("unrecognized format {}", Value::from(format));
        if warnings.len() < WARNINGS_MAX && !warnings.contains(&warning) {
            warnings.push(warning);
        }
    }

    warnings
}

fn unrecognized_formats(definition: &Value) -> Vec<&str> {
    let mut formats = Vec::new();
    for version in definition["spec"].list("versions") {
        for schema in subschemas::all(&version["schema"]["openAPIV3Schema"]) {
            if !is_recognized(schema.text("type"), schema.text("format")) {
                formats.push(schema.text("format"));
            }
        }
    }

    formats
}

fn is_recognized(type_: &str, format: &str) -> bool {
    match (type_, format) {
        (_, "") | ("integer", "int32" | "int64") | ("number", "float" | "double") => true,
        ("" | "string", _) => is_validated_format(format),
        _ => false,
    }
}

fn validate_spec(spec: &Value, versions: &Versions<'_>, errors: &mut Vec<FieldError>) {
    let path = FieldPath::new("spec");
    let group = spec.text("group");
    let problems = names::dns_subdomain(group);

    if group.is_empty() {
        errors.push(FieldError::required(path.child("group"), ""));
    } else if !problems.is_empty() {
        errors.push(FieldError::invalid(
            path.child("group"),
            group,
            problems.join(","),
        ));
    } else if !group.contains('.') {
        errors.push(FieldError::invalid(
            path.child("group"),
            group,
            "should be a domain with at least one dot",
        ));
    }

    match spec.text("scope") {
        "Cluster" | "Namespaced" => {}
        "" => errors.push(FieldError::required(path.child("scope"), "")),
        other => errors.push(FieldError::not_supported(
            path.child("scope"),
            other,
            &["Cluster", "Namespaced"],
        )),
    }

    versions.require_schemas(errors);

    if spec.flag("preserveUnknownFields")
        && versions
            .schemas()
            .flat_map(subschemas::all)
            .any(|schema| schema.has("default"))
    {
        let detail = "must be false in order to use defaults in the schema";
        errors.push(FieldError::invalid(
            path.child("preserveUnknownFields"),
            true,
            detail,
        ));
    }

    versions.validate_each(errors);

    let path = path.child("names");
    for field in ["plural", "singular", "kind", "listKind"] {
        if spec["names"].text(field).is_empty() {
            errors.push(FieldError::required(path.child(field), ""));
        }
    }

    validate_names(&Names::of(&spec["names"]), &path, errors);
    versions.validate_shared(errors);
}

fn validate_names(names: &Names, path: &FieldPath, errors: &mut Vec<FieldError>) {
    for (field, name) in [("plural", &names.plural), ("singular", &names.singular)] {
        if !name.is_empty() {
            validate_name(name, path.child(field), errors);
        }
    }

    for (field, kind) in [("kind", &names.kind), ("listKind", &names.list_kind)] {
        if !kind.is_empty()
            && let Some(detail) = kind_problem(kind)
        {
            errors.push(FieldError::invalid(path.child(field), kind.as_str(), detail));
        }
    }

    validate_name_list(&names.short_names, path.child("shortNames"), errors);
    if !names.kind.is_empty() && names.kind == names.list_kind {
        let detail = "kind and listKind may not be the same";
        errors.push(FieldError::invalid(
            path.child("listKind"),
            names.list_kind.as_str(),
            detail,
        ));
    }

    validate_name_list(&names.categories, path.child("categories"), errors);
}

fn validate_name_list(names: &[String], path: FieldPath, errors: &mut Vec<FieldError>) {
    if names.len() > NAMES_MAX {
        errors.push(FieldError::too_many(path, names.len(), NAMES_MAX));
        return;
    }

    for (index, name) in names.iter().enumerate() {
        validate_name(name, path.index(index), errors);
    }
}

fn validate_immutable(spec: &Value, old: &Value, errors: &mut Vec<FieldError>) {
    let once_established: &[&str] = if is_established(&old["status"]) {
        &["/scope", "/names/kind"]
    } else {
        &[]
    };

    for pointer in once_established.iter().chain(&["/group", "/names/plural"]) {
        let value = spec.pointer(pointer);
        if value != old["spec"].pointer(pointer) {
            let path = FieldPath::new(&format!("spec{}", pointer.replace('/', ".")));
            let value = value.and_then(Value::as_str).unwrap_or_default();
            errors.push(FieldError::invalid(path, value, "field is immutable"));
        }
    }
}

fn validate_stored_versions(definition: &Value, errors: &mut Vec<FieldError>) {
    let path = FieldPath::new("status.storedVersions");
    let stored = definition["status"].list("storedVersions");
    if stored.is_empty() {
        errors.push(FieldError::invalid(
            path,
            Value::Null,
            "must have at least one stored version",
        ));
        return;
    }
    if stored.len() > NAMES_MAX {
        errors.push(FieldError::too_many(path, stored.len(), NAMES_MAX));
        return;
    }

    let versions = definition["spec"].list("versions");

    // Of several versions with one name, only the first counts as stored.
    let mut unmatched: BTreeSet<&str> = stored.iter().filter_map(Value::as_str).collect();
    for version in versions {
        let name = version.text("name");
        let is_stored = unmatched.remove(name);
        if version.flag("storage") && !is_stored {
            let detail = format!("must have the storage version {name}");
            errors.push(FieldError::invalid_struct(
                path.clone(),
                Value::from(stored).to_string(),
                detail,
            ));
        }
    }

    for (index, name) in stored.iter().filter_map(Value::as_str).enumerate() {
        if !versions.iter().any(|version| version.text("name") == name) {
            let detail = format!(
                "missing from spec.versions; {name} was previously a storage version, and must remain in \
                 spec.versions until a storage migration ensures no data remains persisted in {name} and \
                 removes {name} from status.storedVersions"
            );
            errors.push(FieldError::invalid(path.index(index), name, detail));
        }
    }
}

//! The validation of `spec.versions`.
//!
//! kube-apiserver validates an internal type, in which a field that is equal in all versions has moved to
//! `spec`. It reports errors in such a field once, under that path, and so does this module.

use serde_json::Value;
use svcnet_api::{FieldError, FieldPath, Fields, names};
use svcnet_schema::RegexBudget;

use super::selectable;
use crate::columns::PATH_BYTES_MAX;
use crate::schema::HOST;

/// Kubernetes has no such limits. Popular charts have up to a dozen versions and 20 columns.
const VERSIONS_MAX: usize = 64;
const COLUMNS_MAX: usize = 128;
/// Kubernetes allows 8 distinct fields. This bounds the errors that a longer list yields.
const SELECTABLE_MAX: usize = 128;
/// Scaling creates the objects along its path, and they must stay within the nesting that JSON parsers
/// accept.
const SCALE_DEPTH_MAX: usize = 32;

const WARNING_BYTES_MAX: usize = 256;
const COLUMN_TYPES: [&str; 5] = ["boolean", "date", "integer", "number", "string"];
const COLUMN_FORMATS: [&str; 8] = [
    "byte",
    "date",
    "date-time",
    "double",
    "float",
    "int32",
    "int64",
    "password",
];

/// The fields that move to `spec`, in the order of their errors.
#[derive(Clone, Copy, PartialEq)]
enum Part {
    Schema,
    Subresources,
    Columns,
    Selectable,
}

const PARTS: [Part; 4] = [Part::Schema, Part::Subresources, Part::Columns, Part::Selectable];

impl Part {
    fn field(self) -> &'static str {
        match self {
            Self::Schema => "schema",
            Self::Subresources => "subresources",
            Self::Columns => "additionalPrinterColumns",
            Self::Selectable => "selectableFields",
        }
    }

    fn is_equal_in(self, versions: &[Value]) -> bool {
        let field = self.field();
        versions.windows(2).all(|pair| pair[0][field] == pair[1][field])
    }
}

pub(super) struct Versions<'a> {
    all: &'a [Value],
    old: &'a [Value],
    /// The parts that are equal in all versions.
    shared: Vec<Part>,
    regexes: RegexBudget,
}

impl<'a> Versions<'a> {
    pub(super) fn of(spec: &'a Value, old: Option<&'a Value>) -> Result<Self, FieldError> {
        let all = spec.list("versions");
        if all.len() > VERSIONS_MAX {
            return Err(FieldError::too_many(
                FieldPath::new("spec.versions"),
                all.len(),
                VERSIONS_MAX,
            ));
        }

        Ok(Self {
            all,
            old: old.map_or(&[], |old| old["spec"].list("versions")),
            shared: PARTS.into_iter().filter(|part| part.is_equal_in(all)).collect(),
            regexes: RegexBudget::default(),
        })
    }

    /// The schema of each version, or only one schema if all versions share it.
    pub(super) fn schemas(&self) -> impl Iterator<Item = &'a Value> + use<'a> {
        let count = if self.shared.contains(&Part::Schema) {
            1
        } else {
            self.all.len()
        };
        self.all.iter().take(count).map(schema_of)
    }

    pub(super) fn require_schemas(&self, errors: &mut Vec<FieldError>) {
        for (index, version) in self.all.iter().enumerate() {
            if schema_of(version).is_null() {
                let path = FieldPath::new("spec.versions").index(index);
                errors.push(FieldError::required(path.child("schema.openAPIV3Schema"), ""));
            }
        }
    }

    /// Validates the names of the versions, and the fields that differ between them.
    pub(super) fn validate_each(&self, errors: &mut Vec<FieldError>) {
        let list = FieldPath::new("spec.versions");
        for (index, version) in self.all.iter().enumerate() {
            let path = list.index(index);
            validate_name(version.text("name"), path.child("name"), errors);
            if let Some(warning) = version["deprecationWarning"].as_str() {
                for problem in warning_problems(warning, version.flag("deprecated")) {
                    errors.push(FieldError::invalid(
                        path.child("deprecationWarning"),
                        warning,
                        problem,
                    ));
                }
            }

            for part in PARTS.into_iter().filter(|part| !self.shared.contains(part)) {
                self.validate_part(part, version, &path.child(part.field()), errors);
            }
        }

        let names: Vec<&str> = self.all.iter().map(|version| version.text("name")).collect();
        let has_duplicates = names
            .iter()
            .enumerate()
            .any(|(index, name)| names[..index].contains(name));
        if has_duplicates {
            errors.push(invalid_versions(&names, "must contain unique version names"));
        }

        let storage_count = self.all.iter().filter(|version| version.flag("storage")).count();
        if storage_count != 1 {
            let detail = "must have exactly one version marked as storage version";
            errors.push(invalid_versions(&names, detail));
        }

        if let Some(first) = names.first()
            && !first.is_empty()
        {
            validate_name(first, FieldPath::new("spec.version"), errors);
        }
    }

    /// Validates the fields that are equal in all versions.
    pub(super) fn validate_shared(&self, errors: &mut Vec<FieldError>) {
        let Some(version) = self.all.first() else {
            return;
        };

        for &part in &self.shared {
            let field = if part == Part::Schema {
                "validation"
            } else {
                part.field()
            };
            self.validate_part(part, version, &FieldPath::new("spec").child(field), errors);
        }
    }

    fn validate_part(&self, part: Part, version: &Value, path: &FieldPath, errors: &mut Vec<FieldError>) {
        let items = version.list(part.field());
        match part {
            Part::Schema => self.validate_schema(version, &path.child("openAPIV3Schema"), errors),
            Part::Subresources => {
                validate_scale(&version["subresources"]["scale"], &path.child("scale"), errors)
            }
            Part::Columns if items.len() > COLUMNS_MAX => {
                errors.push(FieldError::too_many(path.clone(), items.len(), COLUMNS_MAX));
            }
            Part::Columns => {
                for (index, column) in items.iter().enumerate() {
                    validate_column(column, &path.index(index), errors);
                }
            }
            Part::Selectable if items.is_empty() => {}
            Part::Selectable if items.len() > SELECTABLE_MAX => {
                errors.push(FieldError::too_many(path.clone(), items.len(), SELECTABLE_MAX));
            }
            Part::Selectable => self.validate_selectable(version, path, errors),
        }
    }

    fn validate_schema(&self, version: &Value, path: &FieldPath, errors: &mut Vec<FieldError>) {
        let schema = schema_of(version);
        if schema.is_null() {
            return;
        }

        let has_status = if self.shared.contains(&Part::Schema) {
            self.all.iter().any(has_status)
        } else {
            has_status(version)
        };

        // A stored schema has passed the check, which compiles all of its rules.
        let old = self.old.iter().find(|old| old["name"] == version["name"]);
        if old.is_some_and(|old| schema_of(old) == schema && (self::has_status(old) || !has_status)) {
            return;
        }

        errors.extend(svcnet_schema::check(
            schema,
            old.map(schema_of),
            path,
            has_status,
            &self.regexes,
            HOST,
        ));
    }

    /// Kubernetes expects the schema and the selectable fields at the same level of its internal type. So it
    /// rejects selectable fields unless both are equal in all versions, or both differ.
    fn validate_selectable(&self, version: &Value, path: &FieldPath, errors: &mut Vec<FieldError>) {
        let is_shared = self.shared.contains(&Part::Selectable);
        let schema = schema_of(version);
        if !schema.is_null() && is_shared == self.shared.contains(&Part::Schema) {
            selectable::validate(version.list("selectableFields"), schema, path, errors);
            return;
        }

        let detail = if is_shared {
            "may only be set when validations.schema is included"
        } else {
            "may only be set when `version.schema.openAPIV3Schema` is not included"
        };
        errors.push(FieldError::invalid(path.clone(), "", detail));
    }
}

/// kube-apiserver prints the complete versions as the value, with their schemas.
fn invalid_versions(names: &[&str], detail: &str) -> FieldError {
    FieldError::invalid_struct(
        FieldPath::new("spec.versions"),
        Value::from(names).to_string(),
        detail,
    )
}

fn schema_of(version: &Value) -> &Value {
    &version["schema"]["openAPIV3Schema"]
}

fn has_status(version: &Value) -> bool {
    version["subresources"].has("status")
}

pub(super) fn validate_name(name: &str, path: FieldPath, errors: &mut Vec<FieldError>) {
    let problems = names::dns_label_1035(name);
    if !problems.is_empty() {
        errors.push(FieldError::invalid(path, name, problems.join(",")));
    }
}

fn warning_problems(warning: &str, is_deprecated: bool) -> Vec<String> {
    if !is_deprecated {
        return vec!["can only be set for deprecated versions".to_string()];
    }

    let mut problems = Vec::new();
    if warning.len() > WARNING_BYTES_MAX {
        problems.push(format!("must be <= {WARNING_BYTES_MAX} characters long"));
    }
    if warning.is_empty() {
        problems.push("must not be an empty string".to_string());
    }

    if let Some(index) = warning.find(is_unprintable) {
        problems.push(format!(
            "must only contain printable UTF-8 characters; non-printable character found at index {index}"
        ));
    }

    problems
}

fn is_unprintable(character: char) -> bool {
    let is_format = matches!(
        character,
        '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}'
    );
    character.is_control() || is_format || (character.is_whitespace() && character != ' ')
}

fn validate_scale(scale: &Value, path: &FieldPath, errors: &mut Vec<FieldError>) {
    if scale.is_null() {
        return;
    }

    validate_scale_path(scale, "specReplicasPath", &[".spec."], ".spec", path, errors);
    validate_scale_path(
        scale,
        "statusReplicasPath",
        &[".status."],
        ".status",
        path,
        errors,
    );
    if !scale.text("labelSelectorPath").is_empty() {
        let prefixes = [".spec.", ".status."];
        let location = "either .spec or .status";
        validate_scale_path(scale, "labelSelectorPath", &prefixes, location, path, errors);
    }
}

/// `location` describes the allowed `prefixes` in the error.
fn validate_scale_path(
    scale: &Value,
    field: &str,
    prefixes: &[&str],
    location: &str,
    parent: &FieldPath,
    errors: &mut Vec<FieldError>,
) {
    let text = scale.text(field);
    let path = parent.child(field);

    if let Some(error) = json_path_error(text, &path) {
        errors.push(error);
    } else if !prefixes.iter().any(|prefix| text.starts_with(prefix)) {
        let detail = format!("should be a json path under {location}");
        errors.push(FieldError::invalid(path, text, detail));
    } else if text.matches('.').count() > SCALE_DEPTH_MAX {
        let detail = format!("must have at most {SCALE_DEPTH_MAX} segments");
        errors.push(FieldError::invalid(path, text, detail));
    }
}

fn validate_column(column: &Value, path: &FieldPath, errors: &mut Vec<FieldError>) {
    if column.text("name").is_empty() {
        errors.push(FieldError::required(path.child("name"), ""));
    }

    let type_ = column.text("type");
    if type_.is_empty() {
        errors.push(FieldError::required(path.child("type"), one_of(&COLUMN_TYPES)));
    } else if !COLUMN_TYPES.contains(&type_) {
        errors.push(FieldError::invalid(
            path.child("type"),
            type_,
            one_of(&COLUMN_TYPES),
        ));
    }

    let format = column.text("format");
    if !format.is_empty() && !COLUMN_FORMATS.contains(&format) {
        errors.push(FieldError::invalid(
            path.child("format"),
            format,
            one_of(&COLUMN_FORMATS),
        ));
    }

    if let Some(error) = json_path_error(column.text("jsonPath"), &path.child("JSONPath")) {
        errors.push(error);
    }
}

fn one_of(known: &[&str]) -> String {
    format!("must be one of {}", known.join(","))
}

fn json_path_error(text: &str, path: &FieldPath) -> Option<FieldError> {
    if text.is_empty() {
        Some(FieldError::required(path.clone(), ""))
    } else if text.len() > PATH_BYTES_MAX {
        Some(FieldError::too_long(path.clone(), PATH_BYTES_MAX))
    } else if !text.starts_with('.') {
        Some(FieldError::invalid(
            path.clone(),
            text,
            "must be a simple json path starting with .",
        ))
    } else {
        None
    }
}

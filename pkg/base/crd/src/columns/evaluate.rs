//! Evaluates a JSONPath. The functions return `None` on an error, which leaves the cell empty.

use std::cmp::Ordering;

use serde_json::Value;

use super::path::{Operator, Path, Step};

/// Maximum number of values that one cell may visit. Unions and recursive descent multiply them with each
/// step.
const VISITS_MAX: usize = 100_000;
/// Comparing this many bytes of a string counts as one visit.
const BYTES_PER_VISIT: usize = 256;

pub(super) fn first_match<'a>(path: &'a Path, object: &'a Value) -> Option<&'a Value> {
    let mut evaluation = Evaluation { visits: 0 };
    evaluation.evaluate_path(path, &[object])?.first().copied()
}

struct Evaluation {
    visits: usize,
}

impl Evaluation {
    fn count_visits(&mut self, count: usize) -> Option<()> {
        self.visits = self.visits.saturating_add(count);
        if self.visits > VISITS_MAX {
            return None;
        }
        Some(())
    }

    fn evaluate_path<'a>(&mut self, path: &'a Path, input: &[&'a Value]) -> Option<Vec<&'a Value>> {
        let mut values = input.to_vec();
        for step in &path.0 {
            self.count_visits(values.len() + 1)?;
            values = self.evaluate_step(step, &values)?;
        }

        Some(values)
    }

    fn evaluate_step<'a>(&mut self, step: &'a Step, input: &[&'a Value]) -> Option<Vec<&'a Value>> {
        let mut output = Vec::new();
        match step {
            Step::Field(name) => output.extend(input.iter().filter_map(|&value| value.get(name))),
            Step::Literal(text @ Value::String(_)) => output.push(text),
            Step::Literal(value) => output.resize(input.len(), value),
            Step::Identifier => return None,
            Step::Union(branches) => {
                for branch in branches {
                    output.extend(self.evaluate_path(branch, input)?);
                }
            }

            Step::Wildcard => {
                for value in input {
                    output.extend(self.children(value)?);
                }
            }
            Step::Descendants => output = self.descendants(input)?,

            Step::Index(index) => {
                for value in input.iter().filter(|value| !value.is_null()) {
                    let items = value.as_array()?;
                    let index = position(*index, items)?;
                    let item = items.get(index)?;
                    output.push(item);
                }
            }

            Step::Slice { start, end, stride } => {
                for value in input.iter().filter(|value| !value.is_null()) {
                    let items = value.as_array()?;
                    let start = position(*start, items)?;
                    let end = match end {
                        Some(end) => position(*end, items)?,
                        None => items.len(),
                    };

                    // client-go skips the remaining lists after an empty range.
                    if start == end {
                        break;
                    }

                    let stride = usize::try_from(*stride).ok()?;
                    if stride == 0 {
                        return None;
                    }

                    let items = items.get(start..end)?;
                    self.count_visits(items.len())?;
                    output.extend(items.iter().step_by(stride));
                }
            }

            Step::Exists(_) | Step::Compare(..) => {
                for value in input {
                    for item in value.as_array()? {
                        if self.matches(step, item)? {
                            output.push(item);
                        }
                    }
                }
            }
        }

        Some(output)
    }

    /// The input values and their descendants, depth first. Like client-go, it skips those without children,
    /// except for non-empty strings.
    fn descendants<'a>(&mut self, input: &[&'a Value]) -> Option<Vec<&'a Value>> {
        let mut output = Vec::new();
        let mut pending: Vec<&Value> = input.iter().rev().copied().collect();

        while let Some(value) = pending.pop() {
            let children = self.children(value)?;
            if !children.is_empty() || value.as_str().is_some_and(|text| !text.is_empty()) {
                output.push(value);
            }
            pending.extend(children.into_iter().rev());
        }

        Some(output)
    }

    fn children<'a>(&mut self, value: &'a Value) -> Option<Vec<&'a Value>> {
        let children: Vec<&Value> = match value {
            Value::Array(items) => items.iter().collect(),
            Value::Object(fields) => fields.values().collect(),
            _ => Vec::new(),
        };

        self.count_visits(children.len())?;
        Some(children)
    }

    fn matches(&mut self, filter: &Step, item: &Value) -> Option<bool> {
        self.count_visits(1)?;
        let (left, operator, right) = match filter {
            Step::Compare(left, operator, right) => (left, operator, right),
            // client-go returns the input of a failed step, and counts that as a match.
            Step::Exists(path) => {
                return Some(
                    self.evaluate_path(path, &[item])
                        .is_none_or(|found| !found.is_empty()),
                );
            }
            _ => return None,
        };

        let left = match self.evaluate_path(left, &[item])?[..] {
            [] => return Some(false),
            [one] => one,
            _ => return None,
        };
        let right = match self.evaluate_path(right, &[item])?[..] {
            [] => return Some(false),
            [one] => one,
            _ => return None,
        };

        self.count_visits(left.as_str().map_or(0, str::len) / BYTES_PER_VISIT)?;
        let operator = (*operator)?;
        compare(left, operator, right)
    }
}

/// Negative indices count from the end.
fn position(index: i64, items: &[Value]) -> Option<usize> {
    let distance = usize::try_from(index.unsigned_abs()).ok()?;
    if index < 0 {
        items.len().checked_sub(distance)
    } else {
        Some(distance)
    }
}

/// Compares like Go's templates, in which integers and floats are different types, and booleans have no
/// order.
fn compare(left: &Value, operator: Operator, right: &Value) -> Option<bool> {
    let is_equality = matches!(operator, Operator::Equal | Operator::NotEqual);
    let order: Ordering = match (left, right) {
        (Value::String(left), Value::String(right)) => left.cmp(right),
        (Value::Bool(left), Value::Bool(right)) if is_equality => left.cmp(right),
        (Value::Number(left), Value::Number(right)) => match (left.as_i64(), right.as_i64()) {
            (Some(left), Some(right)) => left.cmp(&right),
            (None, None) => left.as_f64().partial_cmp(&right.as_f64())?,
            _ => return None,
        },
        _ => return None,
    };

    Some(match operator {
        Operator::Equal => order.is_eq(),
        Operator::NotEqual => order.is_ne(),
        Operator::Less => order.is_lt(),
        Operator::LessOrEqual => order.is_le(),
        Operator::Greater => order.is_gt(),
        Operator::GreaterOrEqual => order.is_ge(),
    })
}

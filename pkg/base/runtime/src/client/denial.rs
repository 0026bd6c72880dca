//! Recognizes the responses of admission policies.

use kube::core::Status;

/// Whether an admission policy has denied a request, which may succeed once the policy changes.
///
/// Such a Status has causes with only a message. Authorization reports no cause, and validation reports a
/// reason and a field.
pub fn is_policy_denial(status: &Status) -> bool {
    let causes = status.details.as_ref().map(|details| details.causes.as_slice());
    let Some([cause, ..]) = causes else {
        return false;
    };
    (400..500).contains(&status.code) && cause.reason.is_empty() && cause.field.is_empty()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn other_refusals_are_not_denials() {
        let plain = json!([{"message": "no"}]);
        let of_field = json!([{"message": "no", "reason": "FieldValueInvalid", "field": "spec"}]);
        for (code, causes, expected) in [
            (422, &plain, true),
            (403, &plain, true),
            (403, &json!([{"message": "no"}, {"message": "neither"}]), true),
            (500, &plain, false),
            (422, &of_field, false),
            (403, &json!([]), false),
        ] {
            let status = json!({"code": code, "details": {"causes": causes}});
            let status: Status = serde_json::from_value(status).unwrap();
            assert_eq!(is_policy_denial(&status), expected, "{code} {causes}");
        }
    }
}

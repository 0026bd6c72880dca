use serde_json::json;

use super::policy::Version;
use super::*;

fn policy(labels: &[(&str, &str)]) -> Policy {
    let labels = labels
        .iter()
        .map(|(key, value)| (format!("{PREFIX}{key}"), *value));
    Policy::of(&json!({"metadata": {"labels": Value::from_iter(labels)}}))
}

const PRIVILEGED: Standard = latest(Level::Privileged);
const BASELINE: Standard = latest(Level::Baseline);
const RESTRICTED: Standard = latest(Level::Restricted);

const fn latest(level: Level) -> Standard {
    Standard {
        level,
        version: Version::Latest,
    }
}

/// `answers.json` has the responses of kube-apiserver 1.34.3 to each pod, by enforced standard. Where a
/// later version responds differently, the standard is pinned to v1.34.
#[test]
fn denials_are_those_of_kube_apiserver() {
    let cases: BTreeMap<String, Value> = serde_json::from_str(include_str!("answers.json")).unwrap();
    for (name, case) in cases {
        for (standard, denial) in case["denials"].as_object().unwrap() {
            let (level, version) = standard.split_once(':').unwrap();
            let policy = policy(&[("enforce", level), ("enforce-version", version)]);

            let verdict = admit_pod(&policy, &case["pod"]);
            assert_eq!(
                verdict.denial.as_deref(),
                denial.as_str(),
                "{name} under {standard}"
            );
        }
    }
}

#[test]
fn warn_follows_enforce_unless_it_has_a_label() {
    let unlabelled = policy(&[]);
    assert_eq!(unlabelled.enforce, PRIVILEGED);
    assert_eq!(unlabelled.audit, PRIVILEGED);
    assert_eq!(unlabelled.warn, PRIVILEGED);
    assert_eq!(unlabelled.errors, []);

    let pinned = Standard {
        level: Level::Baseline,
        version: Version::Minor(30),
    };
    let mut labels = vec![("enforce", "baseline"), ("enforce-version", "v1.30")];
    let mut expected = Policy {
        enforce: pinned,
        audit: PRIVILEGED,
        warn: pinned,
        errors: Vec::new(),
    };
    assert_eq!(policy(&labels), expected);
    assert_eq!(pinned.to_string(), "baseline:v1.30");

    labels.push(("warn", "privileged"));
    expected.warn = PRIVILEGED;
    assert_eq!(policy(&labels), expected);
}

#[test]
fn invalid_labels_fail_closed_for_enforcement_only() {
    let invalid_levels = policy(&[("enforce", "Baseline"), ("audit", "x"), ("warn", "")]);
    assert_eq!(invalid_levels.enforce, RESTRICTED);
    assert_eq!(invalid_levels.audit, PRIVILEGED);
    assert_eq!(invalid_levels.warn, PRIVILEGED);
    assert_eq!(invalid_levels.errors.len(), 3);

    for version in [
        "",
        "1.30",
        "v1.030",
        "v1.+3",
        "v1.-1",
        "v2.0",
        "v1.30.1",
        "v1.9999999999999999999",
    ] {
        let invalid_version = policy(&[("enforce", "baseline"), ("enforce-version", version)]);

        assert_eq!(invalid_version.enforce, BASELINE, "{version}");
        assert_eq!(invalid_version.audit, PRIVILEGED, "{version}");
        assert_eq!(invalid_version.warn, BASELINE, "{version}");
        assert_eq!(invalid_version.errors.len(), 1, "{version}");
    }

    let verdict = admit_pod(&invalid_levels, &json!({"spec": {"containers": [{"name": "c"}]}}));

    assert!(verdict.denial.is_some());
    assert!(matches!(verdict.annotations[0], ("error", _)));
}

#[test]
fn a_survey_groups_pods_and_reports_that_it_is_incomplete() {
    let mut survey = Survey::new(policy(&[("enforce", "baseline")]).enforce);
    for (name, field) in [
        ("c", "hostPID"),
        ("a", "hostIPC"),
        ("fine", "other"),
        ("b", "hostPID"),
    ] {
        survey.add(&json!({"metadata": {"name": name}, "spec": {field: true}}));
    }

    assert_eq!(
        survey.warnings("team", 9),
        [
            "new PodSecurity enforce level only checked against the first 4 of 9 existing pods",
            "existing pods in namespace \"team\" violate the new PodSecurity enforce level \
             \"baseline:latest\"",
            "a (and 2 other pods): host namespaces",
        ]
    );
}

#[test]
fn a_user_namespace_relaxes_checks_since_1_35() {
    let context = json!({
        "runAsUser": 0,
        "procMount": "Unmasked",
        "allowPrivilegeEscalation": false,
        "capabilities": {"drop": ["ALL"]},
        "seccompProfile": {"type": "RuntimeDefault"},
    });
    let as_root = ["procMount", "runAsNonRoot != true", "runAsUser=0"];

    for (level, version, host_users, expected) in [
        ("baseline", "latest", false, &[][..]),
        ("baseline", "latest", true, &["procMount"]),
        ("baseline", "v1.34", false, &["procMount"]),
        ("restricted", "v1.35", false, &["procMount"]),
        ("restricted", "latest", true, &as_root),
        ("restricted", "v1.34", false, &as_root),
    ] {
        let pod = json!({
            "spec": {"hostUsers": host_users, "containers": [{"name": "c", "securityContext": context}]},
        });
        let standard = policy(&[("enforce", level), ("enforce-version", version)]).enforce;
        let reasons: Vec<&str> = violations(standard, &pod)
            .iter()
            .map(|violation| violation.reason)
            .collect();

        assert_eq!(reasons, expected, "{standard} {host_users}");
    }
}

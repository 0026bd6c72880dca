//! The size limits that the CRDs of the Gateway API set for statuses. Kubernetes rejects the whole status if
//! one is exceeded.
//!
//! The other lists need no limit here: `listeners` has that of `spec.listeners`, and `supportedKinds` and
//! `supportedFeatures` are constants below theirs.

pub(super) const ADDRESSES_MAX: usize = 16;
pub(super) const ANCESTORS_MAX: usize = 16;
pub(super) const PARENTS_MAX: usize = 32;
pub(super) const CONDITIONS_MAX: usize = 8;
pub(super) const MESSAGE_CHARS_MAX: usize = 32_768;

/// Keeps at most `count_max` items, in their order. Preferred items are the last to be dropped.
pub(super) fn truncate<T>(items: &mut Vec<T>, count_max: usize, is_preferred: impl Fn(&T) -> bool) {
    if items.len() <= count_max {
        return;
    }

    let preferred = items.iter().filter(|item| is_preferred(item)).count();
    let mut room_for_others = count_max.saturating_sub(preferred);
    items.retain(|item| {
        if is_preferred(item) {
            return true;
        }

        let has_room = room_for_others > 0;
        room_for_others = room_for_others.saturating_sub(1);
        has_room
    });

    items.truncate(count_max);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preferred_items_are_dropped_last() {
        for (count_max, expected) in [
            (5, vec![1, 2, 3, 4, 5]),
            (3, vec![1, 2, 4]),
            (2, vec![2, 4]),
            (1, vec![2]),
            (0, vec![]),
        ] {
            let mut items = vec![1, 2, 3, 4, 5];
            truncate(&mut items, count_max, |item| [2, 4].contains(item));
            assert_eq!(items, expected);
        }
    }
}

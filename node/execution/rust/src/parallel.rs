//! A parallel map that runs on the caller's thread pool.
//!
//! It uses only rayon-core, because rayon's parallel iterators take longer to compile
//! than some of the executor's own modules.

use rayon_core::join;

/// Applies `work` to each item and keeps the order. Idle threads steal half of the
/// rest.
pub fn each<T: Sync, R: Send>(items: &[T], work: &(dyn Fn(&T) -> R + Sync)) -> Vec<R> {
    if items.len() < 2 {
        return items.iter().map(work).collect();
    }
    let (left, right) = items.split_at(items.len() / 2);
    let (mut made, after) = join(|| each(left, work), || each(right, work));
    made.extend(after);
    made
}

#[cfg(test)]
#[test]
fn results_keep_the_order_of_the_items() {
    let pool = rayon_core::ThreadPoolBuilder::new().num_threads(3).build();
    let pool = pool.expect("three threads");
    for count in [0, 1, 2, 3, 7, 64] {
        let items: Vec<u64> = (0..count).collect();
        let squares = pool.install(|| each(&items, &|item| item * item));
        assert_eq!(squares, items.iter().map(|item| item * item).collect::<Vec<_>>());
    }
}

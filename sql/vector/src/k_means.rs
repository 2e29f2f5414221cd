//! k-means clustering, which chooses the centroids when a partition is split.
//!
//! Repeated bisection gives clusters of similar size at little cost. Lloyd's iterations over all centroids
//! then correct the cuts that bisection has made through natural clusters. The result is deterministic.

use rutile_expr::vector::kernel::squared_distance;

const BISECTION_ITERATIONS: usize = 6;
const LLOYD_ITERATIONS: usize = 2;
/// The smaller side of a bisection gets at least one in this many points.
const IMBALANCE_MAX: usize = 4;

/// Returns at most `count` centroids, each of which is the nearest centroid of some points.
pub fn centroids(points: &[Vec<f32>], count: usize) -> Vec<Vec<f32>> {
    let points: Vec<&[f32]> = points.iter().map(Vec::as_slice).collect();
    let mut centroids = Vec::with_capacity(count);
    divide(&mut points.clone(), count, &mut centroids);
    for _ in 0..LLOYD_ITERATIONS {
        let mut clusters = vec![Vec::new(); centroids.len()];
        for point in &points {
            let distances = centroids.iter().map(|centroid| squared_distance(point, centroid));
            if let Some((nearest, _)) = distances.enumerate().min_by(|a, b| a.1.total_cmp(&b.1)) {
                clusters[nearest].push(*point);
            }
        }
        centroids =
            clusters.iter().filter(|cluster| !cluster.is_empty()).map(|cluster| mean(cluster)).collect();
    }
    centroids
}

/// Appends the means of `count` groups of the points.
fn divide(points: &mut [&[f32]], count: usize, centroids: &mut Vec<Vec<f32>>) {
    let total = points.len();
    if count < 2 || total < 2 {
        centroids.extend((total > 0).then(|| mean(points)));
        return;
    }
    let cut = bisect(points);
    let left_count = ((count * cut + total / 2) / total).clamp(1, count - 1);
    let (left, right) = points.split_at_mut(cut);
    divide(left, left_count, centroids);
    divide(right, count - left_count, centroids);
}

/// Reorders two or more points into two clusters, and returns the size of the first.
fn bisect(points: &mut [&[f32]]) -> usize {
    let size_min = (points.len() / IMBALANCE_MAX).max(1);
    let mut centers = (points[0].to_vec(), points[points.len() / 2].to_vec());
    let mut cut = size_min;
    for _ in 0..BISECTION_ITERATIONS {
        let side = |point: &[f32]| squared_distance(point, &centers.0) - squared_distance(point, &centers.1);
        let mut sides: Vec<(f32, &[f32])> = points.iter().map(|point| (side(point), *point)).collect();
        sides.sort_by(|a, b| a.0.total_cmp(&b.0));
        cut = sides.partition_point(|(side, _)| *side < 0.0).clamp(size_min, points.len() - size_min);
        points.iter_mut().zip(sides).for_each(|(slot, (_, point))| *slot = point);
        centers = (mean(&points[..cut]), mean(&points[cut..]));
    }
    cut
}

/// Returns the mean of one or more points.
fn mean(points: &[&[f32]]) -> Vec<f32> {
    let mut sums = vec![0.0; points[0].len()];
    for point in points {
        sums.iter_mut().zip(*point).for_each(|(sum, element)| *sum += f64::from(*element));
    }
    sums.into_iter().map(|sum| (sum / points.len() as f64) as f32).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn separate_clusters_get_their_own_centroids() {
        let points: Vec<Vec<f32>> = (0..400).map(|i| vec![(i % 4 * 100) as f32, (i % 5) as f32]).collect();
        let mut found = centroids(&points, 4);
        found.sort_by(|a, b| a[0].total_cmp(&b[0]));
        assert_eq!(found, [[0.0, 2.0], [100.0, 2.0], [200.0, 2.0], [300.0, 2.0]]);
    }

    #[test]
    fn equal_points_cannot_be_split() {
        assert_eq!(centroids(&vec![vec![1.0, 2.0]; 300], 3), [[1.0, 2.0]]);
        assert!(centroids(&[], 2).is_empty());
    }
}

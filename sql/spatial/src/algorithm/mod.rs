//! Predicates, measures and constructive operations, on the plane and on the ellipsoid.
//!
//! Functions take well-formed shapes whose coordinates are in range for their reference system. `None` stands
//! for SQL NULL. As in MySQL, the result for a geometrically invalid shape is unspecified.
//!
//! The algorithms are written once against a `Surface`, which supplies straight or geodesic edges. An
//! operation that is not available on the ellipsoid returns an error; it is never computed on the plane
//! instead.

mod bounds;
mod box_tree;
mod buffer;
mod derive;
mod limits;
mod measure;
mod operand;
mod overlay;
mod polygon_overlay;
mod predicate;
mod spheroid;
mod surface;
#[cfg(test)]
mod tests;
mod validity;

pub use buffer::{buffer, buffer_strategy};
pub use derive::{centroid, convex_hull, simplify};
pub use derive::{line_interpolate_point, line_interpolate_points, point_at_distance};
pub use limits::{Hooks, set_hooks};
pub use measure::{area, distance_sphere, frechet_distance, hausdorff_distance, length};
pub use overlay::{Operation, overlay};
pub use predicate::{Predicate, Prepared};
pub use validity::{is_simple, is_valid};

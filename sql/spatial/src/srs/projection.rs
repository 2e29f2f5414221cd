//! Map projections. Methods and parameters are identified by their codes in the EPSG registry (IOGP Guidance
//! Note 7-2), and `proj4rs` computes them.

use proj4rs::Proj;

use crate::error::{Error, Result};

const LATITUDE_OF_ORIGIN: u32 = 8801;
const LONGITUDE_OF_ORIGIN: u32 = 8802;
const ELLIPSOID_SCALE_FACTOR: u32 = 1038;
const PLANE_HEIGHT: u32 = 1039;
const ZONE_WIDTH: u32 = 8831;
const POLAR_STEREOGRAPHIC_A: u32 = 9810;

/// Returns the parameters of a projection method that MySQL knows. All are mandatory.
fn parameter_codes(method: u32) -> Option<&'static [u32]> {
    Some(match method {
        1024 | 1027 | 9806 | 9811 | 9818 | 9820 | 9828 | 9831..=9833 => &[8801, 8802, 8806, 8807],
        9801 | 9804 | 9807..=9810 | 9817 | 9826 => &[8801, 8802, 8805, 8806, 8807],
        1028 | 1029 | 9805 | 9834 | 9835 => &[8823, 8802, 8806, 8807],
        1041 | 9819 => &[8811, 8833, 1036, 8818, 8819, 8806, 8807],
        1042 | 1043 => &[
            8811, 8833, 1036, 8818, 8819, 8806, 8807, 8617, 8618, 1026, 1027, 1028, 1029, 1030, 1031, 1032,
            1033, 1034, 1035,
        ],
        1051 => &[8821, 8822, 8823, 8824, 8826, 8827, 1038],
        1052 => &[8801, 8802, 8806, 8807, 1039],
        9802 | 9803 | 9822 => &[8821, 8822, 8823, 8824, 8826, 8827],
        9812 => &[8811, 8812, 8813, 8814, 8815, 8806, 8807],
        9813 => &[8811, 8812, 8813, 8815, 8806, 8807],
        9815 => &[8811, 8812, 8813, 8814, 8815, 8816, 8817],
        9816 => &[8821, 8822, 8826, 8827],
        9824 => &[8801, 8830, 8831, 8805, 8806, 8807],
        9829 => &[8832, 8833, 8806, 8807],
        9830 => &[8832, 8833, 8826, 8827],
        _ => return None,
    })
}

/// Returns the name that identifies a parameter in a definition that does not give its code.
fn parameter_name(code: u32) -> &'static str {
    match code {
        1026..=1035 => ["c1", "c2", "c3", "c4", "c5", "c6", "c7", "c8", "c9", "c10"][code as usize - 1026],
        1036 | 8813 => "azimuth",
        1038 => "ellipsoid_scale_factor",
        1039 => "projection_plane_height_at_origin",
        8617 => "evaluation_point_ordinate_1",
        8618 => "evaluation_point_ordinate_2",
        8801 | 8821 => "latitude_of_origin",
        8802 | 8822 => "central_meridian",
        8805 | 8815 | 8819 => "scale_factor",
        8806 | 8816 | 8826 => "false_easting",
        8807 | 8817 | 8827 => "false_northing",
        8811 => "latitude_of_center",
        8812 | 8833 => "longitude_of_center",
        8814 => "rectified_grid_angle",
        8818 => "pseudo_standard_parallel_1",
        8823 => "standard_parallel_1",
        8824 => "standard_parallel_2",
        8830 => "initial_longitude",
        8831 => "zone_width",
        8832 => "standard_parallel",
        _ => unreachable!("parameter {code} belongs to no method"),
    }
}

/// A `PARAMETER` clause.
pub(super) struct Parameter<'a> {
    pub name: &'a str,
    pub value: f64,
    pub epsg: Option<u32>,
}

impl Parameter<'_> {
    fn is(&self, code: u32) -> bool {
        let name = self.name.to_ascii_lowercase().replace("parallel1", "parallel_1");
        self.epsg == Some(code) || name.replace("parallel2", "parallel_2") == parameter_name(code)
    }
}

/// A projection method with the values of its parameters.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Method {
    /// The values are in the order of [`parameter_codes`].
    Known {
        epsg: u32,
        values: Vec<f64>,
    },
    Unknown {
        name: String,
        parameters: Vec<(String, f64)>,
    },
}

impl Method {
    /// Validates the parameters if the method is known. Angles are in units of `unit_degrees`.
    ///
    /// # Errors
    ///
    /// Fails if a parameter is missing, unused or out of range.
    pub fn new(
        srid: u32,
        name: &str,
        epsg: Option<u32>,
        given: &[Parameter],
        unit_degrees: f64,
    ) -> Result<Self> {
        let Some((method, codes)) = epsg.zip(epsg.and_then(parameter_codes)) else {
            let parameters = given.iter().map(|parameter| (parameter.name.to_owned(), parameter.value));
            return Ok(Self::Unknown { name: name.to_owned(), parameters: parameters.collect() });
        };
        let value_of = |&epsg: &u32| {
            let missing = Error::SrsParameterMissing { srid, name: parameter_name(epsg), epsg };
            Ok(given.iter().rfind(|parameter| parameter.is(epsg)).ok_or(missing)?.value)
        };
        let values = codes.iter().map(value_of).collect::<Result<Vec<_>>>()?;
        if let Some(unused) = given.iter().find(|parameter| !codes.iter().any(|&code| parameter.is(code))) {
            return Err(Error::SrsUnusedParameter { srid, name: unused.name.to_owned() });
        }
        for (&code, &value) in codes.iter().zip(&values) {
            let degrees = (value * unit_degrees).abs();
            return Err(match code {
                LATITUDE_OF_ORIGIN if degrees > 90.0 => Error::SrsInvalidLatitudeOfOrigin,
                LATITUDE_OF_ORIGIN if degrees < 90.0 && method == POLAR_STEREOGRAPHIC_A => {
                    Error::SrsInvalidPolarLatitude
                }
                LONGITUDE_OF_ORIGIN if degrees > 180.0 => Error::SrsInvalidLongitudeOfOrigin,
                ELLIPSOID_SCALE_FACTOR if value < 0.0 => Error::SrsInvalidScaling,
                PLANE_HEIGHT if value < 0.0 => Error::SrsInvalidHeight,
                ZONE_WIDTH if !(1.0..=60.0).contains(&value) || value.fract() != 0.0 => {
                    Error::SrsInvalidZoneWidth
                }
                _ => continue,
            });
        }
        Ok(Self::Known { epsg: method, values })
    }
}

/// The mapping between a projected system and the geographic system that it is based on.
#[derive(Clone, Debug)]
pub(super) struct Projection {
    method: Method,
    pub unit_m: f64,
    axes: Option<[&'static str; 2]>,
    /// `None` if `proj4rs` does not implement the method. Longitudes are relative to the prime meridian of
    /// the base system.
    pub proj: Option<Proj>,
}

impl Projection {
    pub fn new(
        method: Method,
        unit_m: f64,
        axes: Option<[&'static str; 2]>,
        proj_string: Option<&str>,
    ) -> Self {
        let proj = proj_string.and_then(|text| {
            // Datum and prime meridian are applied in a step of their own.
            let is_datum =
                |term: &&str| ["+pm=", "+towgs84=", "+nadgrids="].iter().any(|key| term.starts_with(key));
            let terms: Vec<_> = text.split_whitespace().filter(|term| !is_datum(term)).collect();
            Proj::from_proj_string(&terms.join(" ")).ok()
        });
        Self { method, unit_m, axes, proj }
    }
}

impl PartialEq for Projection {
    fn eq(&self, other: &Self) -> bool {
        (&self.method, self.unit_m, self.axes) == (&other.method, other.unit_m, other.axes)
    }
}

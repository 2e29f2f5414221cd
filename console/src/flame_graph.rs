//! Flame graphs of profiles, as SVG without scripts.
//!
//! Each frame is a function, drawn below its caller and as wide as its share of the profile. Frames are
//! numbered, so that a link can name the frame to zoom in on.

use std::collections::BTreeMap;

use maud::{Html, html};
use rutile_profile::{Profile, Sample};

/// Sizes in the units of the picture, which is scaled to the width of the page.
const WIDTH: f64 = 1200.0;
const ROW_HEIGHT: usize = 17;
const CHARACTER_WIDTH: f64 = 6.7;
const LABEL_MARGIN: f64 = 3.0;
/// Narrower frames appear only after zooming in.
const FRAME_WIDTH_MIN: f64 = 2.0;
/// The number of the frame that stands for the whole profile.
const ROOT: usize = 0;
/// Libraries whose functions start threads and poll tasks. They would fill the top of every graph.
const RUNTIME_PREFIXES: [&str; 7] =
    ["std::", "core::", "alloc::", "tokio::", "tracing::", "futures_util::", "[libc.so"];

/// The stacks of a profile, merged into a tree.
pub struct FlameGraph<'a> {
    frames: Vec<Frame<'a>>,
}

struct Frame<'a> {
    name: &'a str,
    parent: usize,
    /// The value of this frame and all that it calls.
    value: u64,
    children: BTreeMap<&'a str, usize>,
}

/// A frame's place in the picture.
#[derive(Debug, PartialEq)]
struct Placement {
    frame: usize,
    row: usize,
    x: f64,
    width: f64,
}

fn is_runtime(name: &str) -> bool {
    RUNTIME_PREFIXES.iter().any(|prefix| name.trim_start_matches('<').starts_with(prefix))
}

/// Returns the names of a sample's frames from the top down: its thread without a number, and its functions.
/// Functions of the runtime are left out if they lead to other code.
fn path(sample: &Sample) -> impl Iterator<Item = &str> {
    let thread =
        sample.thread.as_deref().map(|name| name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '-'));
    let runtime_depth = sample.stack.iter().take_while(|name| is_runtime(name)).count();
    let (innermost, callers) = sample.stack.split_at(runtime_depth);
    let functions = callers.iter().rev().filter(|name| !is_runtime(name)).chain(innermost.iter().rev());
    thread.into_iter().chain(functions.map(|name| &**name))
}

/// Returns a name without its generic arguments, parameters and trait. For example,
/// `<a::B<c::D> as e::F>::run::{closure#0}` becomes `a::B::run`.
fn short_name(name: &str) -> String {
    let mut short = String::new();
    let mut depth = 0_usize;
    let mut is_trait = false;
    for (position, character) in name.replace("->", "").replace(" as ", "|").char_indices() {
        match character {
            // These brackets enclose the type of a method.
            '<' if position == 0 => {}
            '>' if depth == 0 => is_trait = false,
            '<' | '(' | '{' => depth += 1,
            '>' | ')' | '}' => depth = depth.saturating_sub(1),
            '|' if depth == 0 => is_trait = true,
            _ if depth == 0 && !is_trait => short.push(character),
            _ => {}
        }
    }
    short.split("::").filter(|part| !part.is_empty()).collect::<Vec<_>>().join("::")
}

/// Returns as much of a name as fits a frame. Modules are dropped from its start, and then its end is cut
/// off.
fn label(name: &str, width: f64) -> String {
    let characters_max = ((width - 2.0 * LABEL_MARGIN) / CHARACTER_WIDTH) as usize;
    if characters_max < 3 {
        return String::new();
    }
    let short = short_name(name);
    let mut label = short.as_str();
    while label.chars().count() > characters_max {
        let Some((_, rest)) = label.split_once("::") else {
            return label.chars().take(characters_max - 1).chain(['…']).collect();
        };
        label = rest;
    }
    label.to_owned()
}

/// Returns the style of a frame, by the project that its function belongs to.
fn class(name: &str) -> &'static str {
    match name.trim_start_matches('<') {
        name if name.starts_with("rutile_") || name.starts_with("rutile::") => "own",
        name if name.contains("rocksdb") || name.starts_with("raft") => "storage",
        _ => "other",
    }
}

impl<'a> FlameGraph<'a> {
    /// Merges the stacks. The same profile always gives the same frame numbers.
    pub fn new(profile: &'a Profile) -> FlameGraph<'a> {
        let mut frames = vec![Frame { name: "all", parent: ROOT, value: 0, children: BTreeMap::new() }];
        for sample in &profile.samples {
            let mut current = ROOT;
            frames[ROOT].value += sample.value;
            for name in path(sample) {
                let unused = frames.len();
                let child = *frames[current].children.entry(name).or_insert(unused);
                if child == unused {
                    frames.push(Frame { name, parent: current, value: 0, children: BTreeMap::new() });
                }
                frames[child].value += sample.value;
                current = child;
            }
        }
        FlameGraph { frames }
    }

    /// Places the frame `focus` and its callers at the full width, and the functions that it calls below
    /// them.
    fn placements(&self, focus: usize) -> Vec<Placement> {
        let parent = |frame: &usize| (*frame != ROOT).then(|| self.frames[*frame].parent);
        let callers: Vec<usize> = std::iter::successors(Some(focus), parent).collect();
        let full_width = |(row, frame)| Placement { frame, row, x: 0.0, width: WIDTH };
        let mut placements: Vec<_> = callers.into_iter().rev().enumerate().map(full_width).collect();
        let scale = WIDTH / self.frames[focus].value.max(1) as f64;
        let mut next = placements.len() - 1;
        while let Some(&Placement { frame, row, mut x, .. }) = placements.get(next) {
            for &child in self.frames[frame].children.values() {
                let width = self.frames[child].value as f64 * scale;
                if width >= FRAME_WIDTH_MIN {
                    placements.push(Placement { frame: child, row: row + 1, x, width });
                }
                x += width;
            }
            next += 1;
        }
        placements
    }

    /// Draws the graph, zoomed in on the frame `focus` if that exists. `link` returns the address that zooms
    /// in on a frame, and `describe` formats a value.
    pub fn draw(
        &self,
        focus: Option<usize>,
        link: impl Fn(usize) -> String,
        describe: impl Fn(u64) -> String,
    ) -> Html {
        let placements = self.placements(focus.filter(|focus| *focus < self.frames.len()).unwrap_or(ROOT));
        let rows = placements.iter().map(|placement| placement.row + 1).max().unwrap_or(1);
        html! {
            svg.flame viewBox=(format!("0 0 {WIDTH} {}", rows * ROW_HEIGHT)) {
                @for placement in &placements {
                    @let frame = &self.frames[placement.frame];
                    @let y = placement.row * ROW_HEIGHT;
                    a class=(class(frame.name)) href=(link(placement.frame)) {
                        title { (frame.name) "\n" (describe(frame.value)) }
                        rect x=(format!("{:.1}", placement.x)) y=(y)
                            width=(format!("{:.1}", placement.width)) height=(ROW_HEIGHT) {}
                        text x=(format!("{:.1}", placement.x + LABEL_MARGIN)) y=(y + ROW_HEIGHT - 5) {
                            (label(frame.name, placement.width))
                        }
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rutile_profile::Kind;

    use super::*;

    #[test]
    fn frames_are_as_wide_as_their_share_of_the_focus() {
        let sample = |thread: &str, stack: &[&str], value| Sample {
            stack: stack.iter().map(|name| (*name).into()).collect(),
            thread: Some(thread.to_owned()),
            count: 1,
            value,
        };
        let samples = vec![
            sample("copr-1", &["core::sort", "scan", "tokio::poll", "main"], 1),
            sample("copr-2", &["scan", "main"], 1),
            sample("copr-2", &["filter", "main"], 2),
        ];
        let profile =
            Profile { kind: Kind::Cpu, started_at_ms: 0, duration: Duration::ZERO, period: 1, samples };
        let graph = FlameGraph::new(&profile);
        let drawn = |focus| -> Vec<String> {
            let text =
                |at: Placement| format!("{} {} {} {}", at.row, graph.frames[at.frame].name, at.x, at.width);
            graph.placements(focus).into_iter().map(text).collect()
        };
        let top = ["0 all 0 1200", "1 copr 0 1200", "2 main 0 1200"];
        assert_eq!(drawn(ROOT), [top, ["3 filter 0 600", "3 scan 600 600", "4 core::sort 600 300"]].concat());
        let scan = graph.frames.iter().position(|frame| frame.name == "scan").unwrap();
        assert_eq!(drawn(scan), [&top[..], &["3 scan 0 1200", "4 core::sort 0 600"]].concat());
    }

    #[test]
    fn labels_keep_the_most_specific_part_of_a_name() {
        let name = "<kv::Scanner<fn() -> a::B> as core::Iterator<u8>>::next::<c::D>::{closure#0}";
        assert_eq!(label(name, WIDTH), "kv::Scanner::next");
        assert_eq!(label(name, 100.0), "Scanner::next");
        assert_eq!(label("rocksdb::DBImpl::Write(rocksdb::WriteBatch*)", 35.0), "Wri…");
        assert_eq!(label(name, 10.0), "");
    }
}

//! Runbook page: the section of the runbooks that a finding links to.

use maud::{Html, html};
use rutile_error::Result;

use super::PageRequest;

const RUNBOOKS: &str = include_str!("../../../docs/operating/runbooks.md");

/// Renders the section that the parameter `show` names, or else all of them.
///
/// # Errors
///
/// Never fails.
pub async fn page(request: &PageRequest) -> Result<Html> {
    let is_shown = |section: &&str| section.lines().next() == Some(request.query.show.as_str());
    let text = RUNBOOKS.split("\n## ").find(is_shown).unwrap_or(RUNBOOKS);
    Ok(html! {
        pre.scrolls tabindex="0" { (text) }
        p.quiet { "From docs/operating/runbooks.md. " a href="/runbook" { "All runbooks, and their variables" } }
    })
}

//! The SVG chart of a run: one panel per figure, on a common time axis.

use super::timeline::Interval;

type Figure = fn(&Interval) -> Option<f64>;

const PANELS: [(&str, Figure); 5] = [
    ("Messages per second", |at| Some(at.acked_per_second)),
    ("p99 from push to delivery, ms", |at| Some(at.p99_ms)),
    ("CPU cores, broker and PostgreSQL", |at| Some(at.broker_cores? + at.postgres_cores?)),
    ("Broker memory, MiB", |at| at.broker_mib),
    ("Database size, MiB", |at| at.database_mib),
];
const WIDTH: f64 = 720.0;
const LEFT: f64 = 72.0;
const RIGHT: f64 = 692.0;
const TITLE_HEIGHT: f64 = 32.0;
const PANEL_HEIGHT: f64 = 88.0;
const PLOT_HEIGHT: f64 = 54.0;
const TIME_TICKS: u32 = 6;
/// The chart has its own background, so it stays readable where the page's theme differs from the browser's.
const STYLE: &str = "text{fill:#1f2328}rect{fill:#fff}path{stroke:#d0d7de}\
    polyline{fill:none;stroke:#0b62c4;stroke-width:2}@media (prefers-color-scheme:dark)\
    {text{fill:#e6edf3}rect{fill:#0d1117}path{stroke:#3d444d}polyline{stroke:#58a6ff}}";

/// Draws the intervals. The title must not contain markup.
pub(super) fn draw(title: &str, intervals: &[Interval]) -> String {
    let minutes = intervals.last().map_or(1.0, |last| last.minute);
    let x_of = |minute: f64| LEFT + (RIGHT - LEFT) * minute / minutes;
    let mut shapes = vec![format!(r#"<text x="16" y="26" font-weight="bold">{title}</text>"#)];
    let mut bottom = TITLE_HEIGHT;
    for (name, figure) in PANELS {
        bottom += PANEL_HEIGHT;
        let values = || intervals.iter().filter_map(|interval| Some((interval.minute, figure(interval)?)));
        let scale = axis_end(values().map(|(_, value)| value).fold(0.0, f64::max));
        let y_of = |value: f64| bottom - PLOT_HEIGHT * value / scale;
        shapes.push(text(LEFT, y_of(scale) - 7.0, "start", name));
        for value in [0.0, scale / 2.0, scale] {
            shapes.push(format!(r#"<path d="M{LEFT} {}H{RIGHT}"/>"#, y_of(value)));
            shapes.push(text(LEFT - 8.0, y_of(value) + 4.0, "end", &value.to_string()));
        }
        let points: Vec<_> =
            values().map(|(minute, value)| format!("{:.1},{:.1}", x_of(minute), y_of(value))).collect();
        shapes.push(format!(r#"<polyline points="{}"/>"#, points.join(" ")));
    }
    for tick in 0..=TIME_TICKS {
        let minute = minutes * f64::from(tick) / f64::from(TIME_TICKS);
        shapes.push(text(x_of(minute), bottom + 20.0, "middle", &format!("{} min", (minute * 100.0).round() / 100.0)));
    }
    let (height, shapes) = (bottom + 34.0, shapes.join("\n"));
    format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" height="{height}"
 role="img" font-family="Helvetica, Arial, DejaVu Sans, sans-serif" font-size="13">
<title>{title}</title>
<style>{STYLE}</style>
<rect width="100%" height="100%"/>
{shapes}
</svg>
"#
    )
}

fn text(x: f64, y: f64, anchor: &str, content: &str) -> String {
    format!(r#"<text x="{x:.0}" y="{y:.0}" text-anchor="{anchor}">{content}</text>"#)
}

/// The next whole number above `highest` that has one significant digit.
fn axis_end(highest: f64) -> f64 {
    let unit = 10_f64.powf(highest.max(1.0).log10().floor());
    ((highest / unit).floor() + 1.0) * unit
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_axis_ends_at_a_round_number_above_the_values() {
        assert_eq!([0.0, 0.7, 1.3, 99.0, 21_400.0].map(axis_end), [1.0, 1.0, 2.0, 100.0, 30_000.0]);
    }
}

//! The ratios of the comparison as an SVG bar chart.

use crate::comparison::Spread;

const LABEL_WIDTH: f64 = 330.0;
const BAR_WIDTH: f64 = 400.0;
const ROW_HEIGHT: usize = 22;
const TOP: usize = 50;

pub fn render(ratios: &[(&str, Spread)]) -> String {
    let largest = ratios.iter().map(|(_, [_, _, high])| *high).fold(10.0, f64::max);
    let x = |ratio: f64| (LABEL_WIDTH + ratio / largest * BAR_WIDTH).round();
    let (bottom, ten) = (TOP + ratios.len() * ROW_HEIGHT, x(10.0));
    let mut svg = format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 790 {}" font-family="sans-serif" font-size="13">
<rect width="100%" height="100%" fill="#fff"/>
<text x="395" y="22" text-anchor="middle" font-weight="bold">Cost in Kubernetes divided by cost in Keelson: median and range</text>
<path d="M{ten} 36V{bottom}" stroke="#999" stroke-dasharray="3"/><text x="{ten}" y="{bottom}" dy="14" text-anchor="middle">10</text>
"##,
        bottom + ROW_HEIGHT
    );
    for (row, (name, ratio)) in ratios.iter().enumerate() {
        let (y, [low, median, high]) = (TOP + row * ROW_HEIGHT, ratio.map(x));
        svg += &format!(
            r##"<text x="{LABEL_WIDTH}" y="{y}" dx="-8" dy="4" text-anchor="end">{name}</text><path d="M{LABEL_WIDTH} {y}H{median}" stroke="#6aa6d6" stroke-width="15"/><path d="M{low} {y}H{high}" stroke="#000"/><text x="{high}" y="{y}" dx="6" dy="4">{:.1}</text>
"##,
            ratio[1]
        );
    }
    svg + "</svg>\n"
}

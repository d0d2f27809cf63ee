"""The style sheet of reports: for phones, wide screens, dark mode and paper."""

CSS = """
:root { color-scheme: light dark; --ground: #fff; --ink: #1c1f23; --dim: #666d75; --line: #e5e5e5;
  --red: #b3400a; --yellow: #8a5a00; }
@media (prefers-color-scheme: dark) {
  :root { --ground: #17191c; --ink: #e4e6e9; --dim: #9aa1a9; --line: #383d43;
    --red: #ff9a62; --yellow: #f0b849; }
  svg { filter: brightness(1.25); }
}
body { margin: 0; background: var(--ground); color: var(--ink);
  font: 16px/1.5 system-ui, sans-serif; }
main { max-width: 1240px; margin: 0 auto; padding: 1rem; }
h1 { font-size: 1.4rem; margin: .5rem 0; overflow-wrap: anywhere; }
h2 { font-size: 1rem; margin: 0 0 .3rem; }
p { margin: .3rem 0; overflow-wrap: anywhere; }
.verdict { font-size: 1.15rem; font-weight: 600; }
.red { color: var(--red); } .yellow { color: var(--yellow); }
.dim { color: var(--dim); } .bold { font-weight: 600; }
.wide { overflow-x: auto; margin: .8rem 0; }
table { border-collapse: collapse; font-size: .85rem; font-variant-numeric: tabular-nums; }
th, td { padding: .2rem .9rem .2rem 0; text-align: right; vertical-align: bottom; }
th { color: var(--dim); font-weight: 400; white-space: pre-line; }
.left { text-align: left; min-width: 8rem; }
tbody tr { border-top: 1px solid var(--line); }
.plots { display: grid; grid-template-columns: repeat(auto-fit, minmax(min(100%, 360px), 1fr));
  gap: 1.8rem 2rem; margin: 1.5rem 0; }
figure { margin: 0; break-inside: avoid; }
figcaption { color: var(--dim); font-size: .85rem; }
img { max-width: 100%; image-rendering: pixelated; margin: .3rem 0 1rem; }
svg { display: block; width: 100%; max-width: 560px; height: auto; }
svg text { font-family: system-ui, sans-serif !important; fill: currentColor; }
details { margin: 1rem 0; } summary { cursor: pointer; font-weight: 600; }
pre { overflow-x: auto; font-size: .8rem; line-height: 1.4; }
@media print { main { max-width: none; padding: 0; } body { font-size: 11px; }
  .plots { grid-template-columns: 1fr 1fr; } .wide { overflow: visible; } }
"""

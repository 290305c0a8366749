"""Keeps the parts of `metrics.haru` and `metrics.anomaly` that earlier releases offered and IACE no longer uses.

Programs reach them by their old import paths, which `metrics/former_names.json` lists. Nothing else imports this
package. See docs/api.md.
"""

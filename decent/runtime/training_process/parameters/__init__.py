"""Move values between a script's parameters and the shared vector; `model_sync` says when."""

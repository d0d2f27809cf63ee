"""Reports the results of exchanges to a schedule, and keeps DADAO's exchange rate."""

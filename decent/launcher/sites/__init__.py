"""What a launcher does only in a run of sites, whose data are private."""

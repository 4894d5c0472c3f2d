"""What a process prints or draws: its log, its terminal, and the tables and plots of reports."""

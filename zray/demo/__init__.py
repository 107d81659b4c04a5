"""A demo that trains a CartPole policy with tasks and an actor: `python -m zray.demo`.

It is an ordinary user program, and the rest of zray never imports it.

    __main__.py  the driver: options, the training loop and the final report
    rollout.py   the tasks that play episodes, and their seeds
    learner.py   the actor that improves the policy
    policy.py    the policy, a small neural network
    plot.py      the learning curve as a picture and as a CSV file
    progress.py  the progress display in the terminal
"""

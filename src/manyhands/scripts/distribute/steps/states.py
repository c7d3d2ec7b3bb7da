"""The states of a script's step, and the events that change them. The transitions are in `step`."""

from enum import Enum


class StepState(Enum):
    """How far the script has come with the gradient of the current step."""

    IDLE = "the last step has ended, and the next one has had no backward pass"
    ACCUMULATING = "the step has begun, but no backward pass outside of `no_sync` has ended"
    COMPLETE = "such a pass has ended, and the strategy leaves the gradient in the model"
    EXCHANGED = "the strategy has read the gradient, and the model has the one that it has returned"
    RESTORED = "a checkpoint has brought an exchanged gradient, which the strategy has not seen in this process"
    OVERFLOWED = "this worker's scaler will skip the step, but the other workers may take it"
    UPDATING = "`optimizer.step()` is running"
    SKIPPED = "the step has ended without the optimizer, and the model may still have its gradient"


class StepEvent(Enum):
    """What the script does, or what an action of the step finds out."""

    # ---- what the script does

    NEXT_PASS = "the script calls `run.model` or `run.backward`"
    BEFORE_BACKWARD = "a backward pass is about to begin"
    BACKWARD = "it adds to the gradient"
    BACKWARD_END = "it has ended"
    SCALER_STEP = "the script calls `scaler.step()`"
    SCALER_UPDATE = "the script calls `scaler.update()`"
    OPTIMIZER_STEP = "`optimizer.step()` has its gradient, and is about to change the weights"
    OPTIMIZER_END = "it has changed them"
    MEETING = "the script waits for all ranks, as in `run.averaged()` or `run.save()`"

    # ---- what an action finds out

    NOT_LAST_PASS = "the backward pass was in `no_sync`"
    EXCHANGE_DUE = "the strategy must read the gradient before the script clips it"
    STRATEGY_STEPPED = "the strategy has changed the weights by itself"
    OVERFLOW_EVERYWHERE = "the gradient has overflowed, and all workers skip the step"
    OVERFLOW_HERE = "this worker's own gradient has overflowed"
    OVERFLOW_GONE = "the script has cleared the gradient that had overflowed"
    SCALER_SKIPS = "the scaler skips a gradient whose last pass was in `no_sync`"
    CLEARED = "the script has cleared the gradient without a step"
    ALL_SKIPPED = "all ranks have given up the step"
    OTHERS_WENT_ON = "another rank has taken the step"
    NEW_GRADIENT = "a backward pass that the run does not follow has made a new gradient"
    NO_GRADIENT = "there is no gradient to exchange, so the script has skipped the batch"
    NO_STEP_LEFT = "the strategy has left its loop too early"
